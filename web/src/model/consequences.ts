// Describes the effects of an operator action for its confirmation dialog.

import type { Action } from '../api/actions'
import type { ClusterDocument } from './documents'
import { listed, plural } from './format'
import { groupName, shardsByGroup } from './view'

export type Consequences = { title: string; verb: string; danger: boolean; will: string[]; warnings: string[] }

export function consequences(action: Action, now: ClusterDocument): Consequences {
  switch (action.kind) {
    case 'move':
      return ofMove(action.shard, action.gid, now)
    case 'transfer':
      return ofTransfer(action.gid, action.node, now)
    case 'leave':
      return ofLeave(action.gid, now)
    case 'join':
      return ofJoin(action.gid, action.nodes, now)
  }
}

const guarded = (now: ClusterDocument) =>
  `The configuration changes from ${now.config.number} to ${now.config.number + 1}. The request is rejected if another change is applied first.`

const COPY = 'The source group keeps serving while the data is copied. Requests pause only for the final changes.'

function leaderOf(gid: number, now: ClusterDocument): string | null {
  return now.groups.find((group) => group.gid === gid)?.leader ?? null
}

function leaderless(gids: readonly (number | null)[], now: ClusterDocument): string[] {
  return gids
    .filter((gid): gid is number => gid !== null && leaderOf(gid, now) === null)
    .map((gid) => `Group ${gid} has no leader. Its shards cannot migrate until a leader is elected.`)
}

function underWay(now: ClusterDocument): string[] {
  const moving = now.shards.filter((shard) => shard.phase === 'moving').length
  return moving > 0 ? [`${plural(moving, 'shard is', 'shards are')} still migrating. This change starts after the current migrations finish.`] : []
}

function ofMove(shard: number, gid: number, now: ClusterDocument): Consequences {
  const owner = now.shards.find((each) => each.shard === shard)?.owner ?? null
  const from = owner === null ? 'The shard is unassigned' : `Group ${owner} currently serves the shard (leader: ${leaderOf(owner, now) ?? 'none'})`
  return {
    title: `Move shard ${shard} to group ${gid}`,
    verb: `Move shard ${shard}`,
    danger: false,
    will: [`${from}. The new owner is group ${gid} (leader: ${leaderOf(gid, now) ?? 'none'}).`, COPY, guarded(now)],
    warnings: [
      ...(owner === gid ? [`Shard ${shard} is already assigned to group ${gid}.`] : []),
      ...leaderless([owner, gid], now),
      ...underWay(now),
    ],
  }
}

function ofTransfer(gid: number, node: string, now: ClusterDocument): Consequences {
  const group = now.groups.find((each) => each.gid === gid)
  const leader = group?.leader ?? null
  const name = gid === 0 ? 'the controller' : `group ${gid}`
  const lag = group?.replicas.find((replica) => replica.node === node)?.lag ?? 0
  return {
    title: `Transfer leadership of ${name} to ${node}`,
    verb: `Transfer to ${node}`,
    danger: false,
    will: [
      leader === null ? `${groupName(gid)} currently has no leader.` : `Leadership of ${name} moves from ${leader} to ${node}.`,
      'Requests to the group pause for a few milliseconds during the transfer. No shards are moved.',
    ],
    warnings: lag > 0 ? [`${node} is ${plural(lag, 'entry', 'entries')} behind. The transfer waits for it to catch up.`] : [],
  }
}

function ofLeave(gid: number, now: ClusterDocument): Consequences {
  const shards = shardsByGroup(now).get(gid)?.length ?? 0
  const others = now.config.groups.filter((each) => each !== gid)
  const each = others.length > 0 ? Math.ceil(shards / others.length) : 0
  const heirs = `group${others.length === 1 ? '' : 's'} ${listed(others.map(String))}`
  return {
    title: `Remove group ${gid}`,
    verb: `Remove group ${gid}`,
    danger: true,
    will:
      others.length === 0
        ? []
        : [
            `The group’s ${plural(shards, 'shard moves', 'shards move')} to ${heirs}${others.length > 1 ? `, about ${each} each` : ''}.`,
            COPY,
            `The group’s replicas stay on their nodes but serve no shards. You can add the group again later.`,
            guarded(now),
          ],
    warnings: [
      ...(others.length === 0 ? ['This is the last group. The request will be rejected because no other group can serve its shards.'] : []),
      ...leaderless([gid, ...others], now),
      ...underWay(now),
    ],
  }
}

function ofJoin(gid: number, nodes: readonly string[], now: ClusterDocument): Consequences {
  const groups = now.config.groups.length + 1
  const exists = now.groups.some((group) => group.gid === gid)
  const share = Math.floor(now.config.shards / groups)
  const even = nodes.length > 0 && nodes.length % 2 === 0
  const losses = Math.ceil(nodes.length / 2) - 1
  return {
    title: `Add group ${gid}`,
    verb: `Add group ${gid}`,
    danger: false,
    will: [
      exists
        ? `Group ${gid} already exists and rejoins the configuration.`
        : `Group ${gid} is bootstrapped on ${nodes[0] ?? 'its first node'}${nodes.length > 1 ? `; ${listed(nodes.slice(1))} ${nodes.length === 2 ? 'is then added as a voter' : 'are then added as voters'}` : ''}.`,
      `About ${share} of ${now.config.shards} shards move to the group, the minimum needed to rebalance the cluster.`,
      COPY,
      guarded(now),
    ],
    warnings: [
      ...(exists ? [] : nodes.length === 1 ? ['With only one replica, the group is lost if that node is lost.'] : []),
      ...(!exists && even ? [`${nodes.length} voters tolerate ${plural(losses, 'failure')}, the same as ${plural(nodes.length - 1, 'voter')}.`] : []),
      ...underWay(now),
    ],
  }
}

/** Returns the reason why the action cannot be submitted yet, or null. */
export function incomplete(action: Action, now: ClusterDocument): string | null {
  switch (action.kind) {
    case 'join':
      if (now.config.groups.includes(action.gid)) return `Group ${action.gid} is already in the configuration.`
      return action.nodes.length === 0 ? 'Select the nodes for the group.' : null
    case 'move':
      return now.config.groups.includes(action.gid) ? null : 'Select the destination group.'
    case 'transfer':
      return action.node === '' ? 'No other node in the group is responding.' : null
    case 'leave':
      return null
  }
}
