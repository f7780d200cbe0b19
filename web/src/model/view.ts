// Derives badges, labels and summaries from cluster snapshots.

import type { BalanceDocument, ClusterDocument, Finding, GroupDocument, NodeDocument, ReplicaDocument } from './documents'
import { duration, listed, plural } from './format'

export type Tone = 'good' | 'warn' | 'bad' | 'idle'

export type Badge = { tone: Tone; text: string; more?: string }

/** A node's health, with the same words and rules as `shardkv status` (shardkv/cli/node_health.py). */
export function nodeBadge(node: NodeDocument): Badge {
  if (node.state !== 'silent') return { tone: 'good', text: 'ALIVE' }
  const seen = node.last_seen_seconds
  const more = seen === null ? 'unreachable from this node' : `last seen ${duration(seen)} ago`
  return node.health === 'dead' ? { tone: 'bad', text: 'DEAD', more } : { tone: 'warn', text: 'SUSPECT', more }
}

/** Labels for the kinds of findings that concern a whole node. */
const NODE_LABELS: Record<string, string> = {
  link_broken: 'partitioned',
  disk_full: 'disk full',
  disk_slow: 'slow disk',
  shedding_load: 'shedding load',
  cannot_restart: 'cannot restart',
  restoring: 'restoring',
  node_warning: 'warning',
}

/** Returns a badge for each kind of finding about a node. The server's diagnosis alone decides what is wrong. */
export function findingBadges(node: NodeDocument, findings: readonly Finding[]): Badge[] {
  return Object.entries({ node_starting: node.state, ...NODE_LABELS }).flatMap(([kind, text]): Badge[] => {
    const own = findings.filter((one) => one.node === node.node && one.kind === kind)
    if (own[0] === undefined) return []
    return [{ tone: own.some((one) => one.severity === 'error') ? 'bad' : 'warn', text, more: withControllerName(own[0].text) }]
  })
}

/** The placement state of a node that is out of service, or null. */
export function placementBadge({ placement }: NodeDocument): Badge | null {
  if (placement === 'cordoned') return { tone: 'idle', text: placement, more: 'receives no new replicas' }
  if (placement === 'draining') return { tone: 'warn', text: placement, more: 'replicas are moving to other nodes' }
  if (placement === 'drained') return { tone: 'idle', text: placement, more: 'hosts no replicas' }
  return null
}

/** Returns a badge for the node's undelivered hinted writes, or null if it has none. */
export function keptBadge({ kept }: NodeDocument): Badge | null {
  if (!kept?.keys) return null
  return { tone: 'warn', text: `hinted writes for ${plural(kept.keys, 'key')}`, more: `stored only on this node; oldest: ${duration(kept.oldest_seconds)}` }
}

/** Returns the prefixes for which any node accepts hinted writes while a quorum is unavailable. */
export function keptPrefixes(now: ClusterDocument | null): string[] {
  return now?.nodes.flatMap((node) => node.kept?.prefixes ?? []) ?? []
}

export type Cell =
  | { kind: 'none' }
  | { kind: 'silent' }
  | { kind: 'replica'; role: string; tone: Tone; replica: ReplicaDocument }

/** Returns the node's role in the group. */
export function cellOf(group: GroupDocument, node: NodeDocument): Cell {
  const replica = group.replicas.find((each) => each.node === node.node)
  const member = [group.voters, group.outgoing, group.learners].some((names) => names.includes(node.node))
  if (replica === undefined) return member ? { kind: 'silent' } : { kind: 'none' }
  const learner = group.learners.includes(node.node)
  const outgoing = group.outgoing.includes(node.node) && !group.voters.includes(node.node)
  const role = replica.role !== 'leader' && learner ? 'learner' : outgoing ? 'leaving' : replica.role
  const tone = role === 'stopped' ? 'bad' : role === 'leader' || role === 'follower' ? 'good' : 'warn'
  return { kind: 'replica', role, tone, replica }
}

/** Labels for the kinds of findings that mean that a group does not serve its clients. */
export const UNAVAILABLE: Record<string, string> = { no_leader: 'no leader', log_stalled: 'stalled', not_served: 'not serving' }

/** Returns the group's health. */
export function groupBadge(group: GroupDocument, findings: readonly Finding[]): Badge {
  const own = findings.filter((one) => one.group === group.gid || (one.kind === 'node_down' && group.voters.includes(one.node)))
  const outage = own.find((one) => one.kind in UNAVAILABLE)
  if (outage) return { tone: 'bad', text: UNAVAILABLE[outage.kind]!, more: withControllerName(group.needs ?? outage.text) }
  const without = group.voters.filter((name) => own.some((one) => one.node === name && one.severity === 'error'))
  if (without.length === 0) {
    if (own[0] === undefined) return { tone: 'good', text: 'healthy' }
    if (own[0].kind === 'membership_change') return { tone: 'warn', text: 'changing membership' }
    return { tone: 'warn', text: 'degraded', more: withControllerName(own[0].text) }
  }
  const spare = Math.ceil(group.voters.length / 2) - 1 - without.length
  return {
    tone: 'warn',
    text: `${group.voters.length - without.length} of ${group.voters.length}`,
    more: `${listed(without)} unavailable; ${spare > 0 ? `tolerates ${plural(spare, 'more failure')}` : 'cannot tolerate another failure'}`,
  }
}

export function groupName(gid: number): string {
  return gid === 0 ? 'Controller' : `Group ${gid}`
}

/**
 * Calls group 0 the controller in a node's message, as the tables do. Commands in the message stay as they are.
 *
 * The nodes cannot reword it themselves, because the text of an event identifies it in stored logs and across releases.
 */
export function withControllerName(text: string): string {
  return text.replace(/(`[^`]*`)|(?:the controller \(group 0\)|the controller's group|(?<![\w-])group 0\b)/g, (_, command?: string) => command ?? 'the controller')
}

/** Returns the CSS class for a group's color. The 10 colors repeat. */
export function groupColour(gid: number | null): string {
  return gid === null ? 'g-none' : gid === 0 ? 'g-controller' : `g${(gid - 1) % 10}`
}

/** Returns the shards of each group in the configuration. Unassigned shards are listed under null. */
export function shardsByGroup(now: ClusterDocument): Map<number | null, number[]> {
  const found = new Map<number | null, number[]>(now.config.groups.map((gid) => [gid, []]))
  for (const { shard, owner } of now.shards) found.set(owner, [...(found.get(owner) ?? []), shard])
  return found
}

/** Formats each peak as `shardkv status` does (shardkv/diagnosis/balance.py). */
export function peakLabels(balance: BalanceDocument): string[] {
  return Object.entries(balance.peaks).map(([kind, { node, ratio }]) => {
    const times = ratio.toFixed(2)
    return `${kind} ${times}×${times === '1.00' ? '' : ` on ${node}`}`
  })
}

/** Returns sentences that say what rebalancing does next, or why it does nothing. */
export function balanceNotes(balance: BalanceDocument): string[] {
  return balance.notes.length > 0 ? balance.notes.map(withControllerName) : ['rebalancing has nothing to do']
}

/** Returns the web UI URLs of the other nodes whose addresses are known. */
export function otherPages(
  addresses: ReadonlyMap<string, string>,
  own: string | null,
  protocol: string,
): [string, string][] {
  return [...addresses].filter(([node]) => node !== own).map(([node, http]) => [node, `${protocol}//${http}/`])
}

/** Returns the nodes to which the group's leadership can be transferred. */
export function successors(group: GroupDocument, now: ClusterDocument): string[] {
  const answering = new Set(now.nodes.filter((node) => node.state === 'running').map((node) => node.node))
  return group.voters.filter((name) => name !== group.leader && answering.has(name))
}

/** Returns a group ID that is higher than every ID in the snapshot. */
export function nextGid(now: ClusterDocument): number {
  return Math.max(0, ...now.config.groups, ...now.groups.map((group) => group.gid)) + 1
}
