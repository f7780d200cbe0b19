// Loads data from the node and keeps it current, or marks it as old. Every read of the UI goes through `useReport`.

import { useCallback, useEffect, useRef, useState } from 'react'
import { LOGGED_IN, RECONNECTED, Refused } from '../api/http'
import { timeOfDay } from '../model/format'
import { Mark } from './parts'
import { isLocked } from './user'

export type Load<T> = (signal: AbortSignal) => Promise<T>

/** After a failure, `value` is what was read last, at the time `at`. Show it only together with `ReportError`. */
export type Reading<T> = { value: T | null; at: Date | null; error: string | null }

/** `refresh` resolves once a request that started after the call has ended. */
export type Report<T> = Reading<T> & { refresh: () => Promise<void> }

export const TRAFFIC_MS = 2000
const RETRY_MS = 2000
const LATE_MS = 3000
const PENDING = { value: null, at: null, error: null }

/**
 * Loads a report whenever the identity of `load` changes, and retries until a transient failure has passed.
 * It also loads it after a login, and when the page has reconnected to the node.
 *
 * With `everyMs`, it loads the report again that long after each response, and at once when a hidden tab is shown.
 */
export function useReport<T>(load: Load<T> | null, everyMs: number | null = null): Report<T> {
  const [last, setLast] = useState<{ load: Load<T>; reading: Reading<T> } | null>(null)
  const current = useRef<(() => Promise<void>) | null>(null)

  useEffect(() => {
    if (load === null) return
    const stop = new AbortController()
    let reading: Reading<T> = PENDING
    let timer: number | undefined
    let isDue = false
    let running: Promise<void> = Promise.resolve()
    let queued: Promise<void> | null = null

    const read = async () => {
      queued = null
      isDue = false
      clearTimeout(timer)
      let pause = everyMs
      if (everyMs !== null && reading.value !== null) {
        timer = window.setTimeout(() => setLast({ load, reading: { ...reading, error: reading.error ?? 'the node has not responded yet.' } }), LATE_MS)
      }
      try {
        stop.signal.throwIfAborted()
        reading = { value: await load(stop.signal), at: new Date(), error: null }
      } catch (error) {
        if (stop.signal.aborted) return
        if (!(error instanceof Refused)) throw error
        reading = { ...reading, error: error.message }
        if (error.isTransient) pause = RETRY_MS
      }
      if (stop.signal.aborted) return
      clearTimeout(timer)
      setLast({ load, reading })
      if (pause !== null) timer = window.setTimeout(() => (document.hidden || isLocked() ? (isDue = true) : void refresh()), pause)
    }
    // Requests take turns, so that an older response never replaces a newer one.
    const refresh = () => (queued ??= running = running.then(read))

    document.addEventListener('visibilitychange', () => isDue && !document.hidden && void refresh(), { signal: stop.signal })
    for (const gap of [LOGGED_IN, RECONNECTED]) window.addEventListener(gap, () => void refresh(), { signal: stop.signal })
    current.current = refresh
    void refresh()
    return () => {
      stop.abort()
      clearTimeout(timer)
    }
  }, [load, everyMs])

  const refresh = useCallback(async () => current.current?.(), [])
  return { ...(last !== null && last.load === load ? last.reading : PENDING), refresh }
}

/** Shows why a report could not be loaded, and how old the data beside it is. */
export function ReportError({ report }: { report: Reading<unknown> }) {
  if (report.error === null) return null
  return (
    <p className="refused" role="alert">
      <Mark tone="bad" />
      <span className="break">
        {report.at !== null && `Not updated since ${timeOfDay(report.at.toISOString())}: `}
        {report.error}
      </span>
    </p>
  )
}
