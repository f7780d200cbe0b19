// Watches for key changes in the tab that was used last. Screens also poll, so a watch only makes them quicker.

import { percentEncoded } from '../model/bytes'
import type { News } from '../model/news'
import { follow, type Reader } from './events'
import { keyOf } from './keys'
import { takeOver, whileInUse } from './tabs'

const SILENT_MS = 25_000 // the node sends a keepalive every 10 s

/** Calls `tell` for each changed key under `prefix`, and with null after a gap. Returns a function that cancels the watch. */
export function watch(prefix: Uint8Array, tell: (news: News) => void): () => void {
  const reader: Reader = {
    silentMs: SILENT_MS,
    event: (name, document) => {
      if (name === 'ready') tell(null)
      if (name === 'change') tell(keyOf(document as Parameters<typeof keyOf>[0]))
    },
  }
  const ended = new AbortController()
  whileInUse((signal) => {
    const take = takeOver('shardkv.watch', (stop) => void follow(`/watch?prefix=${percentEncoded(prefix)}`, reader, stop), signal)
    for (const use of ['focus', 'pointerdown', 'keydown']) window.addEventListener(use, take, { signal, capture: true })
  }, ended.signal)
  return () => ended.abort()
}
