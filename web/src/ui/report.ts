// A React hook that loads a report and optionally keeps it up to date.

import { useEffect, useState } from 'react'
import { Refused } from '../api/http'

export type Report<T> = { value: T | null; error: string | null }
export type Load<T> = (signal: AbortSignal) => Promise<T>

export const TRAFFIC_MS = 2000
const PENDING = { value: null, error: null }

/** Loads a report whenever the identity of `load` changes, and again `everyMs` after each response while the tab is visible. */
export function useReport<T>(load: Load<T> | null, everyMs: number | null = null): Report<T> {
  const [last, setLast] = useState<{ load: Load<T>; report: Report<T> } | null>(null)
  useEffect(() => {
    if (load === null) return
    const stop = new AbortController()
    let timer: number | undefined
    const later = () => {
      if (everyMs !== null) timer = window.setTimeout(() => (document.hidden ? later() : void refresh()), everyMs)
    }
    const refresh = async () => {
      let report: Report<T>
      try {
        report = { value: await load(stop.signal), error: null }
      } catch (error) {
        if (stop.signal.aborted) return
        if (!(error instanceof Refused)) throw error
        report = { value: null, error: error.message }
      }
      if (stop.signal.aborted) return
      setLast({ load, report })
      later()
    }
    void refresh()
    return () => {
      stop.abort()
      clearTimeout(timer)
    }
  }, [load, everyMs])
  return last !== null && last.load === load ? last.report : PENDING
}
