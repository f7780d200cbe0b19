// The global state store and its React hook.

import { useSyncExternalStore } from 'react'
import { RECONNECTED } from '../api/http'
import { past } from '../api/past'
import { watchCluster } from '../api/stream'
import type { Sample } from '../model/history'
import { EMPTY, type Message, reduced, type State } from '../model/state'

let state: State = EMPTY
const readers = new Set<() => void>()

function tell(message: Message): void {
  const next = reduced(state, message)
  if (next === state) return
  const isBack = state.connection.state === 'lost' && next.connection.state === 'live'
  state = next
  for (const read of readers) read()
  if (isBack) window.dispatchEvent(new Event(RECONNECTED))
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

/** Keeps the charts across a reload. */
export function startHistory(): void {
  try {
    const kept = sessionStorage.getItem(KEPT)
    if (kept !== null) tell({ kind: 'history', history: JSON.parse(kept) as Sample[] })
  } catch {
    sessionStorage.removeItem(KEPT) // the data is invalid or truncated, so discard it
  }
  window.addEventListener('pagehide', () => sessionStorage.setItem(KEPT, JSON.stringify(state.history)))
}

let watching: AbortController | null = null

/** Starts watching the cluster, and seeds the charts from the nodes' history. */
export function connect(): void {
  watching = new AbortController()
  const { signal } = watching
  tell({ kind: 'connecting' })
  watchCluster(tell, signal)
  void past().then((document) => document !== null && !signal.aborted && tell({ kind: 'past', document }))
}

/** Stops watching the cluster and forgets it, because a login is required. */
export function disconnect(): void {
  watching?.abort()
  tell({ kind: 'stranger' })
}
