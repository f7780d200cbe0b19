import { describe, expect, it } from 'vitest'
import { columns, extent, type Sample, sampled, WINDOW_SECONDS } from '../src/model/history'
import { EVENTS_MAX, filtered, logged, weightOf } from '../src/model/log'
import { EMPTY, type Message, newVersion, reduced, shardsOf, type State } from '../src/model/state'
import type { EventDocument } from '../src/model/documents'
import { at, cluster, event, node, silent } from './documents'

const after = (...messages: Message[]): State => messages.reduce(reduced, EMPTY)
const seen = (more = {}): Message => ({ kind: 'cluster', document: cluster(more) })

describe('the shards', () => {
  it('are a stable empty array before the first snapshot', () => {
    expect(shardsOf({ ...EMPTY })).toBe(shardsOf(EMPTY))
  })
})

describe('the connection', () => {
  it('is live with the first snapshot, and lost since the first failure', () => {
    expect(after().connection).toEqual({ state: 'connecting' })
    expect(after(seen()).connection).toEqual({ state: 'live' })
    const lost = after(seen(), { kind: 'lost', at: 5, why: 'a' }, { kind: 'lost', at: 9, why: 'b' })
    expect(lost.connection).toEqual({ state: 'lost', since: 5, why: 'b' })
    expect(lost.cluster).not.toBeNull()
    expect(reduced(lost, seen()).connection).toEqual({ state: 'live' })
  })

  it('keeps the addresses of unresponsive nodes', () => {
    const state = after(seen({ nodes: [node('n10'), node('n2')] }), seen({ nodes: [node('n10'), silent('n2')] }))
    expect([...state.addresses]).toEqual([['n2', 'n2:3'], ['n10', 'n10:3']])
  })

  it('detects that the node restarted with a different version', () => {
    const state = after(seen())
    expect(newVersion(state)).toBeNull()
    expect(newVersion(reduced(state, seen({ nodes: [node('n1', { version: '2' })] })))).toBe('2')
    expect(newVersion(reduced(state, seen({ nodes: [node('n1', { version: null })] })))).toBeNull()
  })

  it('keeps shard owners when a newly started node reports no shards', () => {
    const state = after(seen(), seen({ shards: [], groups: [] }), seen())
    expect(state.moves).toMatchObject({ active: [], past: [] })
  })
})

describe('the event log', () => {
  const leads = (number: number, term: number) => event(number, 'leader', `n1 leads group 1 in term ${term}`, { gid: 1, term })
  const log = (...events: EventDocument[]) => events.reduce<readonly EventDocument[]>(logged, [])

  it('deduplicates events across reconnections', () => {
    const told = [event(1, 'node', 'n2 is not responding'), leads(2, 4)]
    const known = log(...told)
    expect(logged(known, told[0]!)).toBe(known)
    expect(log(...told, ...told)).toEqual(told)
  })

  it('deduplicates leader events that a restarted node reports again', () => {
    expect(log(leads(2, 4), leads(1, 4), leads(2, 5)).map((each) => each.term)).toEqual([4, 5])
  })

  it('is chronological and limited in size', () => {
    expect(log(event(5, 'node', 'b'), event(3, 'node', 'a')).map((each) => each.text)).toEqual(['a', 'b'])
    const many = Array.from({ length: EVENTS_MAX + 5 }, (_, n) => event(n, 'node', `${n}`))
    expect(log(...many)).toEqual(many.slice(5))
  })

  it('is filtered by kind and words, newest first', () => {
    const events = [leads(1, 4), event(2, 'shard', 'shard 3 is serving at group 1'), event(3, 'node', 'n2 has restarted')]
    expect(filtered(events, new Set(), '').map((each) => each.number)).toEqual([3, 2, 1])
    expect(filtered(events, new Set(['Elections', 'Nodes']), '').map((each) => each.number)).toEqual([3, 1])
    expect(filtered(events, new Set(), 'Group 1').map((each) => each.number)).toEqual([2, 1])
  })

  it('assigns severities', () => {
    const of = (is: string) => weightOf(event(1, 'node', '', { is }))
    expect([of('silent'), of('restarted'), of('back')]).toEqual(['bad', 'warn', 'good'])
    expect(weightOf(event(1, 'leaderless', ''))).toBe('bad')
    expect(weightOf(leads(1, 1))).toBe('plain')
  })

  it('does not change the state for a duplicate event', () => {
    const message: Message = { kind: 'event', document: leads(1, 1) }
    const state = after(message)
    expect(reduced(state, message)).toBe(state)
  })
})

describe('the chart history', () => {
  const over = (...seconds: number[]) =>
    seconds.reduce<readonly Sample[]>((history, second) => sampled(history, cluster({ at: at(second) })), [])

  it('has one sample per second regardless of the snapshot rate', () => {
    expect(over(0, 0.25, 0.5, 1, 1.25, 2)).toHaveLength(3)
  })

  it('is limited in size and has a gap where no snapshots arrived', () => {
    expect(over(...Array.from({ length: 400 }, (_, n) => n))).toHaveLength(WINDOW_SECONDS)
    expect(columns(over(0, 1, 20), ['reads'])[1]).toEqual([10, 10, null, 10])
  })

  it('does not overlap when a clock is behind', () => {
    expect(over(10, 11, 12, 11.5).map((sample) => sample.at - Date.parse(at(0)) / 1000)).toEqual([10, 11, 11.5])
  })

  it('is unknown while no node reports rates', () => {
    const now = cluster({ nodes: [node('n1', { reads_per_second: null })] })
    expect(sampled([], now)[0]).toMatchObject({ reads: null, writes: null })
  })

  it('reports the peak and the latest value', () => {
    expect(extent(over(0, 1), 'reads')).toEqual({ most: 10, last: 10 })
    expect(extent([], 'reads')).toEqual({ most: null, last: null })
  })
})
