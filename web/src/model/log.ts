// The event log, deduplicated across reconnections and node restarts.

import type { EventDocument } from './documents'
import { ranges } from './format'
import { withControllerName } from './view'

export const EVENTS_MAX = 1000

/**
 * Returns the deduplication key of an event.
 *
 * A restarted node numbers its events from the beginning and reports the current leaders again. A term has at most one
 * leader, so the group and term identify a leader event.
 */
export function identity(event: EventDocument): string {
  if (event.kind === 'leader') return `leader ${event.gid} ${event.term}`
  if (event.kind === 'config') return `config ${event.config}`
  return `${event.number} ${event.at} ${event.text}`
}

/** Inserts the event in chronological order. Returns the same array if the event is a duplicate. */
export function logged(events: readonly EventDocument[], event: EventDocument): readonly EventDocument[] {
  const same = identity(event)
  for (let at = events.length - 1; at >= 0; at--) if (identity(events[at]!) === same) return events
  let at = events.length
  while (at > 0 && events[at - 1]!.at > event.at) at -= 1
  const all = [...events.slice(0, at), event, ...events.slice(at)]
  return all.length > EVENTS_MAX ? all.slice(-EVENTS_MAX) : all
}

export type Weight = 'bad' | 'warn' | 'good' | 'plain'

/** Returns the severity of an event. */
export function weightOf(event: EventDocument): Weight {
  if (event.kind === 'leaderless' || event.kind === 'replica') return 'bad'
  if (event.kind === 'node') return event.is === 'silent' ? 'bad' : event.is === 'restarted' || event.is === 'forgotten' ? 'warn' : 'good'
  if (event.kind === 'disk') return event.is === 'full' || event.is === 'slow' ? 'warn' : 'good'
  return event.is === 'failed' || event.is === 'stalled' || event.is === 'abandoned' ? 'warn' : 'plain'
}

/** Returns the text of an event with the shards that it concerns, and without a leading label that repeats its kind. */
export function textOf({ kind, text, shards = [] }: EventDocument): string {
  const words = withControllerName(text.startsWith(`${kind}: `) ? text.slice(kind.length + 2) : text)
  return shards.length === 0 ? words : `${words} (${shards.length === 1 ? 'shard' : 'shards'} ${ranges(shards.toSorted((a, b) => a - b))})`
}

export const KINDS: Record<string, string> = {
  leader: 'Election',
  leaderless: 'No leader',
  config: 'Configuration',
  shard: 'Migration',
  node: 'Node',
  members: 'Membership',
  replica: 'Replica',
  disk: 'Disk',
  repair: 'Repair',
  rebalancing: 'Rebalancing',
}

/** The event kinds that each filter selects. */
export const FILTERS: Record<string, readonly string[]> = {
  Elections: ['leader', 'leaderless'],
  Migrations: ['shard', 'config'],
  Nodes: ['node', 'replica', 'disk'],
  Membership: ['members'],
  Repairs: ['repair'],
  Rebalancing: ['rebalancing'],
}

/** Returns the events that match the filters (all, if none is selected) and every search term, newest first. */
export function filtered(events: readonly EventDocument[], filters: ReadonlySet<string>, search: string) {
  const kinds = new Set([...filters].flatMap((name) => FILTERS[name] ?? []))
  const terms = search.toLowerCase().replace(/\s+/g, ' ').match(/\b(?:shard|group|term|configuration) \d+|\S+/g) ?? []
  return events.filter((event) => (kinds.size === 0 || kinds.has(event.kind)) && terms.every((term) => hasTerm(searchedText(event), term))).reverse()
}

/** Returns every name under which an event is found: its text, its labels, and each shard and group on its own. */
function searchedText(event: EventDocument): string {
  const gids = event.text.match(/\bgroups [\d, ]+/g)?.join(' ').match(/\d+/g) ?? []
  const filters = Object.keys(FILTERS).filter((name) => FILTERS[name]!.includes(event.kind))
  const numbered = [...gids.map((gid) => `group ${gid}`), ...(event.shards ?? []).map((shard) => `shard ${shard}`)]
  return [textOf(event), event.text, KINDS[event.kind], ...filters, ...numbered].join('\n').toLowerCase()
}

/** A term that ends in a number matches only that number, so that `shard 4` does not find shard 43. */
function hasTerm(text: string, term: string): boolean {
  return text.split(term).slice(1).some((rest) => !(/\d$/.test(term) && /^\d/.test(rest)))
}
