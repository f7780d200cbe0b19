// Subscribes to the node's server-sent events while the page is visible, and reconnects automatically.

import type { ClusterDocument, EventDocument, ProblemDocument } from '../model/documents'
import type { Message } from '../model/state'

const RETRY_MS = [500, 1000, 1000, 2000]
const SILENT_MS = 5000 // a hung node keeps its connections open but sends nothing
const REASON_MS = 2000
const REST_MS = 30_000 // browsers limit connections per host, so a background tab closes its stream

export function watch(tell: (message: Message) => void): void {
  let source: EventSource | null = null
  let silence: number | undefined
  let retry: number | undefined
  let rest: number | undefined
  let tries = 0
  let resting = false

  const stop = () => {
    source?.close()
    source = null
    clearTimeout(silence)
    clearTimeout(retry)
  }

  const lost = (why: string) => {
    stop()
    tell({ kind: 'lost', at: Date.now(), why })
    retry = window.setTimeout(open, RETRY_MS[Math.min(tries++, RETRY_MS.length - 1)])
  }

  const heard = () => {
    clearTimeout(silence)
    silence = window.setTimeout(() => lost('The node stopped sending events.'), SILENT_MS)
  }

  function open() {
    stop()
    resting = false
    const opened = new EventSource('/events')
    source = opened
    heard()
    opened.addEventListener('cluster', (event) => {
      tries = 0
      heard()
      tell({ kind: 'cluster', document: JSON.parse(event.data) as ClusterDocument })
    })
    opened.addEventListener('log', (event) => {
      heard()
      tell({ kind: 'event', document: JSON.parse(event.data) as EventDocument })
    })
    opened.onerror = () => {
      if (source !== opened) return
      stop()
      void reason().then((why) => {
        if (source !== null || resting) return // the stream was reopened or paused in the meantime
        if (why === null) tell({ kind: 'stranger' })
        else lost(why)
      })
    }
  }

  document.addEventListener('visibilitychange', () => {
    clearTimeout(rest)
    if (document.visibilityState === 'hidden') {
      rest = window.setTimeout(() => {
        stop()
        resting = true
        tell({ kind: 'resting' })
      }, REST_MS)
    } else if (source === null) {
      open()
    }
  })
  open()
}

/**
 * Returns the reason why the stream failed, or null if a login is required.
 *
 * EventSource does not expose the error, so this repeats the request with `fetch`.
 */
async function reason(): Promise<string | null> {
  try {
    const answer = await fetch('/events', { signal: AbortSignal.timeout(REASON_MS) })
    if (answer.ok) {
      await answer.body?.cancel()
      return 'The event stream was closed.'
    }
    if (answer.status === 401) return null
    const problem = (await answer.json()) as ProblemDocument
    return `The node returned an error: ${problem.detail}.`
  } catch {
    return 'The connection failed.'
  }
}
