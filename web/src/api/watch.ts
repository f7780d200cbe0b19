// Watches for key changes while the page is visible.

import { percentEncoded } from '../model/bytes'
import { type News, NewsReader } from '../model/news'
import { own } from './http'

const RETRY_MS = 2000
const REST_MS = 30_000 // as in stream.ts, a background tab closes its connection

/** Calls `tell` for each changed key under `prefix`. Returns a function that cancels the watch. */
export function watch(prefix: Uint8Array, tell: (news: News) => void): () => void {
  let reading: AbortController | null = null
  let timer: number | undefined
  let ended = false

  async function read(stop: AbortController) {
    try {
      const answer = await fetch(`/watch?prefix=${percentEncoded(prefix)}`, { headers: own(), signal: stop.signal })
      if (answer.ok && answer.body !== null) {
        const reader = new NewsReader()
        const pieces = answer.body.pipeThrough(new TextDecoderStream()).getReader()
        for (let piece = await pieces.read(); !piece.done; piece = await pieces.read()) reader.take(piece.value).forEach(tell)
      }
    } catch (error) {
      if (stop.signal.aborted) return
      if (!(error instanceof TypeError)) throw error // fetch reports network errors as TypeError
    }
    if (reading === stop && !ended) timer = window.setTimeout(open, RETRY_MS)
  }

  function open() {
    clearTimeout(timer)
    reading?.abort()
    reading = new AbortController()
    void read(reading)
  }

  function rest() {
    reading?.abort()
    reading = null
  }

  function turned() {
    clearTimeout(timer)
    if (document.visibilityState === 'hidden') timer = window.setTimeout(rest, REST_MS)
    else if (reading === null) open()
  }

  document.addEventListener('visibilitychange', turned)
  open()
  return () => {
    ended = true
    document.removeEventListener('visibilitychange', turned)
    clearTimeout(timer)
    rest()
  }
}
