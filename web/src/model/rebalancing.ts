// Describes rebalancing and each node's share in plain words.

import type { ClusterDocument, NodeDocument } from './documents'
import { listed, plural } from './format'
import type { Tone } from './view'

/** A node whose share differs from an equal share by more than this is highlighted. */
const TOLERANCE = 0.25

export type Rebalancing = {
  tone: Tone
  title: string
  text: string
  /** The finished part of a migration, from 0 to 1. */
  done?: number
}

export function isUneven({ share }: NodeDocument): boolean {
  return typeof share === 'number' && Math.abs(share - 1) > TOLERANCE
}

/** Formats a node's share as a multiple of an equal share. */
export function shareLabel(share: number): string {
  return `${share.toFixed(2)}×`
}

/**
 * Returns what rebalancing is doing, or why it does not even out the nodes.
 *
 * Returns null if there is nothing to say. In particular, an even cluster does not mention that rebalancing waits for a
 * failed node.
 */
export function rebalancing(now: ClusterDocument): Rebalancing | null {
  const { activity, migration } = now
  if (migration) {
    const text = `${migration.arrived} of ${plural(migration.shards, 'shard')} migrated`
    const stuck = now.groups.some((group) => group.leader === null && now.shards.some((shard) => isMoving(shard, group.gid)))
    const done = migration.arrived / migration.shards
    if (stuck) return { tone: 'warn', title: 'Rebalancing is waiting', text: `${text}; the rest needs a group that has no leader`, done }
    return { tone: 'idle', title: 'Rebalancing', text, done }
  }
  if (!activity) return null
  if (activity.rebalancing.length > 0) return { tone: 'idle', title: 'Rebalancing', text: activity.rebalancing.join('; ') }
  const uneven = now.nodes.filter(isUneven)
  const notes = (now.balance?.notes ?? []).join('; ')
  if (uneven.length === 0 || notes === '') return null
  if (activity.state === 'blocked') return { tone: 'warn', title: 'Rebalancing is blocked', text: notes }
  if (activity.state === 'waiting') return { tone: 'idle', title: 'Rebalancing is waiting', text: notes }
  if (activity.state === 'disabled') return { tone: 'idle', title: unevenness(uneven), text: notes }
  return { tone: 'idle', title: 'Rebalancing', text: notes }
}

/** Returns whether a shard is migrating from or to the group. */
function isMoving(shard: ClusterDocument['shards'][number], gid: number): boolean {
  return shard.phase === 'moving' && (shard.owner === gid || shard.holders.some((held) => held.other === gid))
}

function unevenness(uneven: readonly NodeDocument[]): string {
  const empty = uneven.filter((node) => node.shards === 0).map((node) => node.node)
  return empty.length === 0 ? 'The nodes are uneven' : `${listed(empty)} ${empty.length === 1 ? 'holds' : 'hold'} no shards`
}
