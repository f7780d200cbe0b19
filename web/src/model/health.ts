// Summarizes the health of the whole cluster.

import type { ClusterDocument } from './documents'
import { plural } from './format'
import { isServed } from './moves'
import { type Tone, UNAVAILABLE, withControllerName } from './view'

const FINDINGS_SHOWN = 6

/** Counts the shards that clients can reach, and whose group commits writes. */
export function shardsServed(now: ClusterDocument): number {
  // A group that lacks some of its shards still serves the others.
  const failing = new Set((now.findings ?? []).filter((one) => one.kind in UNAVAILABLE && one.kind !== 'not_served').map((one) => one.group))
  return now.shards.filter((shard) => isServed(shard, now) && !failing.has(shard.owner)).length
}

/** Summarizes cluster health in one line, with the most severe problems first. `rest` holds the problems that do not fit. */
export function standing(now: ClusterDocument): { tone: Tone; text: string; rest?: string[] } {
  const findings = (now.findings ?? []).filter((one) => one.kind !== 'membership_change')
  const outages = findings.filter((one) => one.kind in UNAVAILABLE)
  // The sentence that says how to end an outage has no group, and must not be cut off.
  const ordered = [...outages.filter((one) => one.group === null), ...outages, ...findings.filter((one) => one.severity === 'error'), ...findings]
  const said = [...new Set(ordered.map((one) => withControllerName(one.text)))]
  const rest = said.splice(FINDINGS_SHOWN)
  const served = shardsServed(now)
  if (outages.length > 0 && served < now.shards.length) said.unshift(`${served} of ${plural(now.shards.length, 'shard')} served`)
  // An older controller leader does not tell repairs from rebalancing, which `rebalancing.ts` describes.
  const steps = now.activity?.repairs.map((step) => `repair: ${step}`) ?? (now.healing ?? []).map((step) => `planned: ${step}`)
  const healing = steps.map(withControllerName)
  if (said.length > 0) {
    return { tone: outages.length > 0 ? 'bad' : 'warn', text: [...said, ...healing].join('; '), ...(rest.length > 0 && { rest }) }
  }
  const moving = now.shards.filter((shard) => shard.phase === 'moving').length
  const stores = now.groups.filter((group) => group.role === 'store').length
  const all = `${plural(now.nodes.length, 'node')} and ${plural(stores, 'group')} are healthy`
  const underWay = moving > 0 && !now.migration ? [`${plural(moving, 'shard')} migrating`, ...healing] : healing
  return { tone: underWay.length > 0 ? 'idle' : 'good', text: [all, ...underWay].join('; ') }
}
