// Tests of the run viewer, on a run with five servers, one partition and two leaders in different terms.

import { expect, test } from 'vitest'
import { lanes, momentAt, ring, scale, sceneOf } from '../src/picture/draw'
import { bands, clashes, cutOffs, firstGroup, logAt, moments, opening, rivalries, sides, toldSides } from '../src/picture/model'
import { type GroupRecord, Role, type RunRecord } from '../src/picture/record'

const cutInTwo = [0, 1].flatMap((one) => [2, 3, 4].flatMap((other) => [one, other, other, one]))

const group: GroupRecord = {
  name: 'group 1',
  roles: [
    [0, 0, Role.Follower, 0], [0, 1, Role.Follower, 0], [0, 2, Role.Follower, 0], [0, 3, Role.Follower, 0], [0, 4, Role.Follower, 0],
    [1000, 0, Role.Leader, 1], [5000, 3, Role.Candidate, 2], [5010, 3, Role.Leader, 2], [9000, 0, Role.Follower, 2],
  ],
  logs: [
    [2000, 0, 0, 1, [1, 0]], [2010, 3, 0, 1, [1, 0]], [6000, 0, 0, 2, [1, 1]], [7000, 3, 0, 2, [2, 2]], [9010, 0, 0, 2, [2, 2]],
  ],
  logsFrom: 0,
  applied: [[2020, 0, 1], [7020, 3, 2], [9020, 0, 2]],
  messages: [[5000, 5010, 0, 3, 4, 2, 2], [5000, 5010, 0, 3, 2, 2, 2], [5000, -1, 0, 3, 0, 2, 0]],
}

const run: RunRecord = {
  version: 1,
  about: { title: 'a split brain', seed: '1', again: '' },
  seconds: 1,
  findings: [{ text: 'something & more', at: 8000, hint: '', source: '', group: '' }],
  servers: [0, 1, 2, 3, 4].map((number) => `server ${number}`),
  ups: [[0, 0, 1], [0, 3, 1], [3000, 0, 0], [3500, 0, 1]],
  cuts: [[4000, cutInTwo], [9000, []]],
  notes: [],
  groups: [group],
  spans: [['clerk 1', 'get x', 6000, 7000, 2]],
  spansLeftOut: 0,
  texts: ['x', 'lost', 'kept'],
}

test('describes partitions', () => {
  expect(toldSides(run, [0, 1, 2, 3, 4], 5000)).toBe('the network is split into 2 partitions: 0 1 | 2 3 4')
  expect(toldSides(run, [0, 1, 2, 3, 4], 9500)).toBe('the network is fully connected')
  expect(toldSides(run, [0, 2, 3], 5000)).toBe('server 0 is partitioned from the others')
  expect(cutOffs(run, 0, [0, 1, 2, 3, 4])).toEqual([{ from: 4000, to: 9000, others: [2, 3, 4] }])
})

test('lists broken links individually if they do not form partitions', () => {
  const oneWay = (source: number, target: number): boolean => source === 0 && target === 1
  expect(sides([0, 1, 2], oneWay)).toBeNull()
  const partly = { ...run, cuts: [[0, [0, 1]]] as [number, number[]][] }
  expect(toldSides(partly, [0, 1, 2], 1)).toBe('server 1 cannot receive from 0')
})

test('a band ends where its server goes down, and the server restarts as a follower', () => {
  const own = bands(run, group).filter((band) => band.server === 0)
  expect(own.map(({ from, to, role, term }) => [from, to, role, term])).toEqual([
    [0, 1000, Role.Follower, 0], [1000, 3000, Role.Leader, 1], [3500, 9000, Role.Follower, 1], [9000, 10_000, Role.Follower, 2],
  ])
})

test('detects concurrent leaders and their terms', () => {
  const whole = { ...run, ups: [] }
  expect(rivalries(bands(whole, group))).toEqual([{ from: 5010, to: 9000, servers: [0, 3], terms: [1, 2] }])
})

test('reconstructs a log at a given time', () => {
  const texts = (at: number): string[] => logAt(run, group, 0, at).slots.map((slot) => `${slot.term}${slot.text}`)
  expect(texts(2500)).toEqual(['1x'])
  expect(texts(6500)).toEqual(['1x', '1lost'])
  expect(texts(9999)).toEqual(['1x', '2kept'])
  expect(logAt(run, group, 0, 2500).applied).toBe(1)
})

test('detects conflicting applied entries', () => {
  const slot = (index: number, term: number, text: string) => ({ index, term, text })
  const one = { base: 0, slots: [slot(1, 1, 'a'), slot(2, 1, 'b')], applied: 2 }
  const other = { base: 0, slots: [slot(1, 1, 'a'), slot(2, 2, 'c')], applied: 2 }
  expect([...clashes([one, other])]).toEqual([2])
  expect([...clashes([one, { ...other, applied: 1 }])]).toEqual([])
})

test('lists the events of a run in order', () => {
  expect(moments(run, group).map((moment) => moment.text)).toEqual([
    'server 0 becomes leader in term 1',
    'server 0 appends x at index 1',
    'server 3 stores index 1 from term 1',
    'index 1 committed: server 0 applies it first',
    'server 0 goes down',
    'server 0 restarts from its persisted state',
    'the network is split into 2 partitions: 0 1 | 2 3 4',
    'server 3 requests votes in term 2',
    'server 3 becomes leader in term 2, with votes from 4 and 2',
    'server 0 appends lost at index 2',
    'server 3 appends kept at index 2',
    'index 2 committed: server 3 applies it first',
    'something & more',
    'server 0 steps down after seeing term 2',
    'the network is fully connected',
    'server 0 truncates index 2 to match the leader’s log',
    'server 0 stores index 2 from term 2',
  ])
})

test('the initial view includes the requested number of major events', () => {
  const all = moments(run, group)
  expect(opening(all, 9000, 2)).toBeLessThanOrEqual(4000)
  expect(opening(all, 9000, 1000)).toBe(0)
})

test('converts between times and coordinates', () => {
  const view = { from: 1000, to: 9000, width: 900 }
  expect(momentAt(view, scale(view)(4321))).toBeCloseTo(4321)
})

test('escapes text and marks the violation', () => {
  const scene = sceneOf(run, firstGroup(run)!)
  const { svg } = lanes(scene, { from: 0, to: 10_000, width: 1200 })
  expect(svg).toContain('0.800 s: something &amp; more')
  expect(svg.match(/class="rule"/g)).toHaveLength(1)
  expect(svg).toContain('without-place')
  expect(ring(scene, 5500).match(/class="node/g)).toHaveLength(5)
})
