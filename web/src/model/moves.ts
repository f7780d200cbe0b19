// Tracks shard migrations across successive cluster snapshots.

import { hasLeader } from './actions'
import type { ClusterDocument, ShardDocument } from './documents'

export const STEPS = [
  { name: 'Assigned', what: 'a new configuration assigns the shard to the destination group' },
  { name: 'Copying', what: 'the data is copied while the source group keeps serving' },
  { name: 'Catch-up', what: 'writes made during the copy are transferred' },
  { name: 'Frozen', what: 'requests pause briefly while the final changes are transferred' },
  { name: 'Serving', what: 'the destination group serves the shard' },
  { name: 'Done', what: 'the source group has released its copy of the shard' },
] as const

export const DONE = STEPS.length - 1
const SERVING = DONE - 1

export type Move = {
  shard: number
  from: number
  to: number
  config: number
  step: number // index of the current step in STEPS
  startedAt: string
  seenAt: (string | null)[] // when each step was first observed, or null if it was not
  share: number // progress from 0 to 1; never decreases
  bytesCopied: number // estimate
  bytesLeft: number // estimate, or 0 if unknown; excludes data not yet flushed to tables
  bytesPerSecond: number
  endedAt: string | null
  isSuperseded: boolean // the shard was assigned to another group before the destination served it
}

/** `past` has the newest of the `ended` migrations that the page has seen end. */
export type Moves = { owners: readonly (number | null)[]; active: readonly Move[]; past: readonly Move[]; ended: number }

export const NO_MOVES: Moves = { owners: [], active: [], past: [], ended: 0 }
const PAST_MAX = 200

/** Returns whether clients can reach a shard. They ask its owner, which may redirect them to the other group of a migration. */
export function isServed(shard: ShardDocument, now: ClusterDocument): boolean {
  if (shard.owner === null || !hasLeader(shard.owner, now)) return false
  // Only groups with a leader are listed as holders.
  const own = shard.holders.find((held) => held.gid === shard.owner)
  if (own === undefined) return shard.holders.length > 0
  return own.phase === 'serving' || own.phase === 'moving' || shard.holders.some((held) => held.gid === own.other)
}

/** Returns the groups without a leader that a migration waits for. */
export function awaited(move: Move, now: ClusterDocument): number[] {
  return [move.from, move.to].filter((gid) => !hasLeader(gid, now))
}

/** Returns the source group of the shard's migration, or null if there is none. */
function sourceOf(shard: ShardDocument): number | null {
  const giving = shard.holders.find((held) => held.gid !== shard.owner)
  const taking = shard.holders.find((held) => held.gid === shard.owner)
  return giving?.gid ?? taking?.other ?? null
}

/** Returns the index of the shard's current step in STEPS. */
export function stepOf(shard: ShardDocument): number {
  const taking = shard.holders.find((held) => held.gid === shard.owner)
  const giving = shard.holders.find((held) => held.gid !== shard.owner)
  if (taking?.phase === 'serving') return giving === undefined ? DONE : SERVING
  if (giving?.phase === 'leaving') return 3
  if (taking?.progress === 'changes') return 2
  return taking?.progress === 'rows' ? 1 : 0
}

/** Updates the tracked migrations from a new snapshot. */
export function followed(moves: Moves, now: ClusterDocument): Moves {
  const active = new Map(moves.active.map((move) => [move.shard, move]))
  const past = [...moves.past]
  for (const shard of now.shards) {
    let move = active.get(shard.shard)
    const before = moves.owners[shard.shard]
    const from = before !== undefined && before !== null && before !== shard.owner ? before : sourceOf(shard)
    if (shard.owner === null) {
      active.delete(shard.shard) // unassigning a shard is not a migration
      continue
    }
    if (move !== undefined && move.to !== shard.owner) {
      past.push({ ...move, endedAt: now.at, isSuperseded: move.step < SERVING })
      active.delete(shard.shard)
      move = undefined
    }
    const begins = shard.phase === 'moving' || (before !== undefined && before !== shard.owner)
    if (move === undefined && begins && from !== null) move = begun(shard, from, now)
    if (move === undefined) continue
    const advanced = progressed(move, shard, now.at)
    if (advanced.endedAt === null) {
      active.set(shard.shard, advanced)
    } else {
      active.delete(shard.shard)
      past.push(advanced)
    }
  }
  return {
    owners: now.shards.map((shard) => shard.owner),
    active: [...active.values()].sort((a, b) => a.shard - b.shard),
    past: past.slice(-PAST_MAX),
    ended: moves.ended + past.length - moves.past.length,
  }
}

function begun(shard: ShardDocument, from: number, now: ClusterDocument): Move {
  return {
    shard: shard.shard,
    from,
    to: shard.owner!,
    config: now.config.number,
    step: 0,
    startedAt: now.at,
    seenAt: STEPS.map(() => null),
    share: 0,
    bytesCopied: 0,
    bytesLeft: 0,
    bytesPerSecond: 0,
    endedAt: null,
    isSuperseded: false,
  }
}

function progressed(move: Move, shard: ShardDocument, at: string): Move {
  const taking = shard.holders.find((held) => held.gid === shard.owner)
  // If no leader reports the shard, for example during an election, assume that it has made no progress.
  const step = shard.phase === 'unknown' ? move.step : Math.max(move.step, stepOf(shard))
  const left = step === 1 ? (taking?.bytes_left ?? 0) : 0
  const perSecond = taking?.bytes_per_second ?? 0
  const seconds = Math.max(0, (Date.parse(at) - Date.parse(move.seenAt[1] ?? at)) / 1000)
  const copied = step === 1 ? Math.max(move.bytesCopied, perSecond * seconds) : move.bytesCopied
  return {
    ...move,
    step,
    seenAt: move.seenAt.map((seen, index) => (index === step ? (seen ?? at) : seen)),
    share: Math.max(move.share, shareOf(step, copied, left)),
    bytesCopied: copied,
    bytesLeft: left,
    bytesPerSecond: perSecond,
    endedAt: step === DONE ? at : null,
  }
}

const MUCH = 8 * 1024 * 1024

/** Estimates progress. Copying dominates; while the remaining size is unknown, the bar gradually slows down. */
function shareOf(step: number, copied: number, left: number): number {
  const rows = left > 0 ? copied / (copied + left) : 0.6 * (1 - Math.exp(-copied / MUCH))
  return [0.02, 0.05 + 0.75 * rows, 0.85, 0.92, 0.97, 1][step] ?? 1
}

/** Describes a migration for the accessible label of its progress bar. */
export function sentence(move: Move): string {
  const place = `shard ${move.shard} from group ${move.from} to group ${move.to}`
  return `${place}: ${STEPS[move.step]?.what ?? ''}`
}
