// The global state store and its React hook.

import { useSyncExternalStore } from 'react'
import { LOGIN_REQUIRED } from '../api/http'
import { past } from '../api/past'
import { watch } from '../api/stream'
import type { Sample } from '../model/history'
import { EMPTY, type Message, reduced, type State } from '../model/state'

let state: State = EMPTY
const readers = new Set<() => void>()

function tell(message: Message): void {
  const next = reduced(state, message)
  if (next === state) return
  state = next
  for (const read of readers) read()
}

function subscribe(read: () => void): () => void {
  readers.add(read)
  return () => readers.delete(read)
}

/** Selects part of the state. The component re-renders when the identity of that part changes. */
export function useKnown<T>(part: (state: State) => T): T {
  return useSyncExternalStore(subscribe, () => part(state))
}

export function known(): State {
  return state
}

const KEPT = 'shardkv.history'

/** Starts watching the cluster, and seeds the charts from session storage and from the nodes' history. */
export function start(): void {
  try {
    const kept = sessionStorage.getItem(KEPT)
    if (kept !== null) tell({ kind: 'history', history: JSON.parse(kept) as Sample[] })
  } catch {
    sessionStorage.removeItem(KEPT) // the data is invalid or truncated, so discard it
  }
  window.addEventListener('pagehide', () => sessionStorage.setItem(KEPT, JSON.stringify(state.history)))
  window.addEventListener(LOGIN_REQUIRED, () => tell({ kind: 'stranger' }))
  watch(tell)
  void past().then((document) => document !== null && tell({ kind: 'past', document }))
}
