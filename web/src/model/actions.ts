// Operator actions: their initial values, and the wording of the node's preview. The node decides what it accepts.

import type { ClusterDocument } from './documents'
import { plural, ranges } from './format'
import { nextGid, successors } from './view'

/** The group ID of a join is the text as typed. */
export type Action =
  | { kind: 'join'; gid: string; nodes: string[]; allowsFew: boolean }
  | { kind: 'leave'; gid: number }
  | { kind: 'move'; shard: number; gid: number }
  | { kind: 'transfer'; gid: number; node: string }

export type Kind = Action['kind']

/** What the user had selected before opening the dialog. */
export type Given = { gid?: number; shard?: number }

/** The response to a dry run. A transfer has only `steps` and `waiting`. */
export type PreviewDocument = {
  expect?: number
  config?: number
  moves?: { from: number; to: number; shards: number[] }[]
  steps?: string[]
  warnings?: string[]
  waiting: string[]
}

export type Preview = PreviewDocument | { refusal: string }

export const SAFE_REPLICAS = 3

/** Returns whether the cluster has any target for this kind of action. */
export function isPossible(kind: Kind, now: ClusterDocument): boolean {
  const groups = now.config.groups.length
  if (kind === 'move') return groups > 1 || (groups === 1 && now.shards.some((shard) => shard.owner === null))
  return kind !== 'leave' || groups > 1
}

export function hasLeader(gid: number, now: ClusterDocument): boolean {
  return now.groups.some((group) => group.gid === gid && group.leader !== null)
}

/** Returns the values that a dialog starts with. */
export function proposed(kind: Kind, given: Given, now: ClusterDocument): Action {
  const gid = given.gid ?? now.config.groups[0] ?? 0
  switch (kind) {
    case 'move': {
      const shard = given.shard ?? now.shards.find((each) => each.owner !== given.gid)?.shard ?? 0
      const other = now.config.groups.find((each) => each !== now.shards[shard]?.owner && hasLeader(each, now))
      return { kind, shard, gid: given.gid ?? other ?? gid }
    }
    case 'transfer': {
      const group = now.groups.find((each) => each.gid === gid)
      const active = activeNodes(now)
      const node = group && (successors(group, now).find((name) => active.includes(name)) ?? group.voters[0])
      return { kind, gid, node: node ?? '' }
    }
    case 'leave':
      return { kind, gid }
    case 'join': {
      const nodes = now.groups.find((group) => group.gid === given.gid)?.voters ?? activeNodes(now).slice(0, SAFE_REPLICAS)
      return { kind, gid: String(given.gid ?? nextGid(now)), nodes, allowsFew: false }
    }
  }
}

function activeNodes(now: ClusterDocument): string[] {
  return now.nodes.filter((node) => node.state === 'running' && (node.placement ?? 'active') === 'active').map((node) => node.node)
}

/** Returns what the user must still enter before the node can be asked, or null. */
export function missingInput(action: Action): string | null {
  if (action.kind === 'transfer' && action.node === '') return 'Select a node.'
  if (action.kind !== 'join') return null
  if (!/^[1-9]\d{0,8}$/.test(action.gid)) return 'Enter a group number of 1 or more.'
  return action.nodes.length === 0 ? 'Select the nodes for the group.' : null
}

export function labels(action: Action): { title: string; verb: string } {
  switch (action.kind) {
    case 'move':
      return { title: `Move shard ${action.shard} to group ${action.gid}`, verb: `Move shard ${action.shard}` }
    case 'transfer': {
      const name = action.gid === 0 ? 'the controller' : `group ${action.gid}`
      return { title: `Transfer leadership of ${name} to ${action.node}`, verb: `Transfer to ${action.node}` }
    }
    case 'leave':
      return { title: `Remove group ${action.gid}`, verb: `Remove group ${action.gid}` }
    case 'join':
      return { title: `Add group ${action.gid}`, verb: `Add group ${action.gid}` }
  }
}

/** Turns one of the node's messages into a sentence. A node's name, such as `n1`, keeps its case. */
export function asSentence(text: string): string {
  return `${text.replace(/^(group|the|with|node|shard|unknown|field) /, (word) => word.charAt(0).toUpperCase() + word.slice(1))}.`
}

/** Returns the effects of a previewed action, or an empty list if it would change nothing. */
export function effects({ expect, config, moves = [], steps = [] }: PreviewDocument): string[] {
  const moved = moves.map(({ from, to, shards }) => {
    const subject = shards.length === 1 ? `Shard ${shards[0]} moves` : `${plural(shards.length, 'shard')} (${ranges(shards)}) move`
    return `${subject}${from === 0 ? '' : ` from group ${from}`} to group ${to}.`
  })
  const changed = config === expect ? [] : [`The configuration changes from ${expect} to ${config}.`]
  return [...steps.map(asSentence), ...moved, ...changed]
}
