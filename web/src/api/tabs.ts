// Limits the streams that a browser's tabs hold. A browser opens at most six HTTP/1.1 connections to a node, for all
// tabs together, and every stream occupies one. Web Locks would need a secure context, so this uses local storage.

const REST_MS = 30_000
const TAB = crypto.getRandomValues(new Uint32Array(2)).join('-')

/** Work that continues until its signal aborts. */
type Job = (stop: AbortSignal) => void

/** Runs `job` now and whenever the user returns to the tab. Stops it when the tab closes or has been hidden for a while. */
export function whileInUse(job: Job, signal: AbortSignal, resting?: () => void): void {
  let running: AbortController | null = null
  let timer: number | undefined
  const stop = () => {
    clearTimeout(timer)
    running?.abort()
    running = null
  }
  const rest = () => {
    stop()
    resting?.()
  }
  const start = () => {
    if (running !== null) return
    running = new AbortController()
    job(running.signal)
  }
  const turned = () => {
    clearTimeout(timer)
    if (document.hidden) timer = window.setTimeout(rest, REST_MS)
    else start()
  }
  document.addEventListener('visibilitychange', turned, { signal })
  window.addEventListener('pagehide', rest, { signal })
  window.addEventListener('pageshow', turned, { signal })
  signal.addEventListener('abort', stop)
  start()
  turned()
}

/**
 * Runs `job` in this tab, and stops the job of that name in all others. Returns a function that takes the job back.
 *
 * Local storage names the tab that has the job. If several tabs take it at once, the last write wins.
 */
export function takeOver(name: string, job: Job, signal: AbortSignal, vacated?: () => void): () => void {
  let running: AbortController | null = null
  const take = () => {
    if (localStorage.getItem(name) !== TAB) localStorage.setItem(name, TAB)
    if (running !== null) return
    running = new AbortController()
    job(running.signal)
  }
  const changed = () => {
    const holder = localStorage.getItem(name)
    if (holder === TAB) return
    running?.abort()
    running = null
    if (holder === null) vacated?.()
  }
  window.addEventListener('storage', changed, { signal })
  signal.addEventListener('abort', () => {
    running?.abort()
    if (localStorage.getItem(name) === TAB) localStorage.removeItem(name)
  })
  take()
  return take
}
