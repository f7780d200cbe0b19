import { describe, expect, it } from 'vitest'
import type { ActivityDocument, ClusterDocument } from '../src/model/documents'
import { filtered, textOf, weightOf } from '../src/model/log'
import { rebalancing } from '../src/model/rebalancing'
import { standing } from '../src/model/health'
import { cluster, event, group, held, node } from './documents'

const even = ['n1', 'n2', 'n3'].map((name) => node(name, { shards: 4, share: 1 }))
const joined = [...even.map((one) => ({ ...one, share: 1.33 })), node('n4', { shards: 0, share: 0 })]

function during(activity: Partial<ActivityDocument>, notes: string[], more: Partial<ClusterDocument> = {}): ClusterDocument {
  return cluster({
    nodes: joined,
    activity: { state: 'active', repairs: [], rebalancing: [], ...activity },
    balance: { enabled: true, peaks: {}, notes },
    ...more,
  })
}

describe('rebalancing', () => {
  it('announces growth, and does not call it self-healing', () => {
    const step = 'in 12 s it will create group 3 on n1, n2, n4'
    const now = during({ rebalancing: [step] }, [step], { healing: [step] })
    expect(rebalancing(now)).toEqual({ tone: 'idle', title: 'Rebalancing', text: step })
    expect(standing(now).text).toBe('4 nodes and 2 groups are healthy')
  })

  it('leaves repairs to the health summary', () => {
    const step = "replace group 1's replica on n3 with a new one on n4"
    const now = during({ state: 'waiting', repairs: [step] }, ['rebalancing waits'], { nodes: even, healing: [step] })
    expect(rebalancing(now)).toBeNull()
    expect(standing(now).text).toBe(`3 nodes and 2 groups are healthy; repair: ${step}`)
  })

  it('shows how far a migration is, and that it needs a leader', () => {
    const migration = { config: 2, shards: 48, arrived: 12 }
    const shards = [{ shard: 0, owner: 2, phase: 'moving' as const, holders: [held(1, 'moving', { other: 2 })] }]
    expect(rebalancing(during({}, [], { migration, shards }))).toEqual({
      tone: 'idle', title: 'Rebalancing', text: '12 of 48 shards migrated', done: 0.25,
    })
    const without = (gid: number) => during({}, [], { migration, shards, groups: [group(1, 'n1'), group(gid, null)] })
    expect(rebalancing(without(2))).toMatchObject({ tone: 'warn', title: 'Rebalancing is waiting' })
    expect(rebalancing(without(3))).toMatchObject({ title: 'Rebalancing' })
  })

  it.each([
    ['blocked', 'warn', 'Rebalancing is blocked'],
    ['waiting', 'idle', 'Rebalancing is waiting'],
    ['disabled', 'idle', 'n4 holds no shards'],
  ])('explains the state %s only while the nodes are uneven', (state, tone, title) => {
    expect(rebalancing(during({ state }, ['the reason']))).toEqual({ tone, title, text: 'the reason' })
    expect(rebalancing(during({ state }, ['the reason'], { nodes: even }))).toBeNull()
  })

  it('does not count a drained node as uneven', () => {
    const nodes = [...even, node('n4', { placement: 'drained', shards: 0, share: null })]
    expect(rebalancing(during({ state: 'disabled' }, ['off'], { nodes }))).toBeNull()
  })
})

describe('events about decisions and migrations', () => {
  const events = [
    event(1, 'rebalancing', 'rebalancing: create group 2', { is: 'decided' }),
    event(2, 'repair', 'repair failed to replace', { is: 'failed' }),
    event(3, 'shard', 'the migration is stalled', { is: 'stalled' }),
    event(4, 'shard', 'configuration 2 migrated 6 shards', { is: 'finished' }),
  ]

  it('highlight failures and stalls', () => {
    expect(events.map(weightOf)).toEqual(['plain', 'warn', 'warn', 'plain'])
  })

  it('do not repeat their kind', () => {
    expect(events.slice(0, 2).map(textOf)).toEqual(['create group 2', 'repair failed to replace'])
  })

  it('have separate filters', () => {
    const numbers = (name: string) => filtered(events, new Set([name]), '').map((one) => one.number)
    expect([numbers('Rebalancing'), numbers('Repairs'), numbers('Migrations')]).toEqual([[1], [2], [4, 3]])
  })
})
