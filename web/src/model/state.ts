// The application state and its reducer.

import type { ClusterDocument, EventDocument, PastDocument, ShardDocument } from './documents'
import { remembered, type Sample, sampled } from './history'
import { logged } from './log'
import { followed, type Moves, NO_MOVES } from './moves'

export type Connection =
  | { state: 'connecting' }
  | { state: 'live' }
  | { state: 'resting' } // the tab is hidden and has closed its connection
  | { state: 'stranger' } // the node requires a login, so the page has forgotten the cluster
  | { state: 'lost'; since: number; why: string } // milliseconds since the epoch

export type State = {
  cluster: ClusterDocument | null
  events: readonly EventDocument[]
  moves: Moves
  history: readonly Sample[]
  connection: Connection
  addresses: ReadonlyMap<string, string> // last known HTTP address of each node
  version: string | null // the node's version at page load, which is also the UI's version
}

export type Message =
  | { kind: 'cluster'; document: ClusterDocument }
  | { kind: 'event'; document: EventDocument }
  | { kind: 'lost'; at: number; why: string }
  | { kind: 'resting' }
  | { kind: 'stranger' }
  | { kind: 'connecting' }
  | { kind: 'history'; history: readonly Sample[] } // restored from session storage after a reload
  | { kind: 'past'; document: PastDocument } // fetched from /cluster/past

export const EMPTY: State = {
  cluster: null,
  events: [],
  moves: NO_MOVES,
  history: [],
  connection: { state: 'connecting' },
  addresses: new Map(),
  version: null,
}

const NO_SHARDS: readonly ShardDocument[] = []

/**
 * Returns all shards.
 *
 * Until the first snapshot, this always returns the same empty array. A new array on each call would make subscribers
 * re-render forever.
 */
export function shardsOf(state: State): readonly ShardDocument[] {
  return state.cluster?.shards ?? NO_SHARDS
}

export function reduced(state: State, message: Message): State {
  switch (message.kind) {
    case 'cluster':
      return seen(state, message.document)
    case 'event': {
      const events = logged(state.events, message.document)
      return events === state.events ? state : { ...state, events }
    }
    case 'lost': {
      // Keep the time of the first failure across retries.
      const since = state.connection.state === 'lost' ? state.connection.since : message.at
      return { ...state, connection: { state: 'lost', since, why: message.why } }
    }
    case 'resting':
      return { ...state, connection: { state: 'resting' } }
    case 'stranger':
      return { ...EMPTY, version: state.version, connection: { state: 'stranger' } }
    case 'connecting':
      return { ...state, connection: { state: 'connecting' } }
    case 'history':
      return state.history.length === 0 ? { ...state, history: message.history } : state
    case 'past':
      return { ...state, history: remembered(state.history, message.document) }
  }
}

function seen(state: State, now: ClusterDocument): State {
  const live: Connection = state.connection.state === 'live' ? state.connection : { state: 'live' }
  // A node that has just started reports no shards yet. Keep the migration state that the page already has.
  const blank = now.shards.length === 0 && state.cluster !== null && state.cluster.shards.length > 0
  return {
    ...state,
    cluster: now,
    connection: live,
    moves: blank ? state.moves : followed(state.moves, now),
    history: sampled(state.history, now),
    addresses: withAddresses(state.addresses, now),
    version: state.version ?? versionOf(now),
  }
}

function versionOf(now: ClusterDocument): string | null {
  return now.nodes.find((node) => node.node === now.by)?.version ?? null
}

/** Returns the node's version if it has changed since page load, or null. */
export function newVersion(state: State): string | null {
  const now = state.cluster === null ? null : versionOf(state.cluster)
  return now !== null && state.version !== null && now !== state.version ? now : null
}

function withAddresses(known: ReadonlyMap<string, string>, now: ClusterDocument): ReadonlyMap<string, string> {
  const told = now.nodes.filter((node) => node.http !== null && known.get(node.node) !== node.http)
  if (told.length === 0) return known
  const all = new Map(known)
  for (const node of told) all.set(node.node, node.http!)
  return new Map([...all].sort(([a], [b]) => a.localeCompare(b, 'en', { numeric: true })))
}
