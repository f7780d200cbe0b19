import { describe, expect, it } from 'vitest'
import type { Finding } from '../src/model/documents'
import { bytes, duration, listed, milliseconds, rate, ranges } from '../src/model/format'
import { moved } from '../src/model/grid'
import { standing } from '../src/model/health'
import { balanceNotes, cellOf, findingBadges, groupBadge, groupColour, nextGid, nodeBadge, otherPages, peakLabels, placementBadge, shardsByGroup, successors } from '../src/model/view'
import { viewOf } from '../src/model/places'
import { cluster, group, held, node, serving, silent } from './documents'

const finding = (kind: string, text: string, more: Partial<Finding> = {}): Finding => ({ kind, text, severity: 'error', node: '', group: null, ...more })
const down = (name: string) => finding('node_down', `${name} is not responding`, { node: name })

describe('nodes and groups', () => {
  it.each([
    ['ALIVE', 'good', node('n1')],
    ['ALIVE', 'good', node('n1', { state: 'starting' })],
    ['ALIVE', 'good', node('n1', { health: 'dead' })],
    ['SUSPECT', 'warn', silent('n1')],
    ['SUSPECT', 'warn', { ...silent('n1'), health: null }],
    ['DEAD', 'bad', { ...silent('n1'), health: 'dead' as const }],
  ])('a node is %s, as in the CLI', (text, tone, given) => {
    expect(nodeBadge(given)).toMatchObject({ tone, text })
  })

  it.each([
    ['node_starting', 'pending', 'starting', 'warn'],
    ['link_broken', 'warning', 'partitioned', 'warn'],
    ['disk_full', 'error', 'disk full', 'bad'],
    ['disk_full', 'warning', 'disk full', 'warn'],
    ['disk_slow', 'warning', 'slow disk', 'warn'],
    ['shedding_load', 'warning', 'shedding load', 'warn'],
    ['cannot_restart', 'error', 'cannot restart', 'bad'],
  ] as const)('a %s finding with severity %s gives only its node a badge', (kind, severity, text, tone) => {
    const finding = { kind, severity, text: 'the reason', node: 'n1', group: null }
    expect(findingBadges(node('n1', { state: 'starting' }), [finding, finding])).toEqual([{ tone, text, more: 'the reason' }])
    expect(findingBadges(node('n2', { roomy: false }), [finding])).toEqual([])
  })

  it.each([
    ['cordoned', node('n1', { placement: 'cordoned' })],
    ['draining', node('n1', { placement: 'draining' })],
    ['drained', { ...silent('n1'), placement: 'drained' as const }],
    [undefined, node('n1', { placement: 'active' })],
    [undefined, node('n1')],
  ])('the placement badge of a node is %s', (text, given) => {
    expect(placementBadge(given)?.text).toBe(text)
  })

  it('shows an imbalance without calling the cluster unhealthy', () => {
    const peaks = { shards: { node: 'n1', ratio: 1 }, load: { node: 'n2', ratio: 1.523 } }
    const balance = { enabled: true, peaks, notes: ['moving shards cannot help'] }
    expect(peakLabels(balance)).toEqual(['shards 1.00×', 'load 1.52× on n2'])
    expect(balanceNotes(balance)).toEqual(balance.notes)
    expect(balanceNotes({ ...balance, notes: [] })).toEqual(['rebalancing has nothing to do'])
    expect(standing(cluster({ balance })).tone).toBe('good')
  })

  it('reports when an unresponsive node was last seen', () => {
    expect(nodeBadge(silent('n1', 75)).more).toBe('last seen 1 min 15 s ago')
    expect(nodeBadge(silent('n1', null)).more).toBe('unreachable from this node')
  })

  it('reports how many failures a group tolerates', () => {
    const stalled = [finding('log_stalled', 'why', { group: 2 })]
    expect(groupBadge(group(1, 'n1'), [...stalled, down('n4')])).toEqual({ tone: 'good', text: 'healthy' })
    expect(groupBadge(group(2, 'n1'), stalled)).toEqual({ tone: 'bad', text: 'stalled', more: 'why' })
    const needs = '1 of 3 nodes is responding and 2 are needed: start n1 or n3'
    expect(groupBadge(group(1, null, { needs }), [finding('no_leader', '', { group: 1 })])).toEqual({ tone: 'bad', text: 'no leader', more: needs })
    const growing = standing(cluster({ healing: ['bootstrap group 2 on n4, n5, n6'] }))
    expect(growing.tone).toBe('idle')
    expect(growing.text).toMatch(/are healthy; planned: bootstrap group 2 on n4, n5, n6$/)
    const without = [finding('replica_cut_off', '', { node: 'n3', group: 1 })]
    expect(groupBadge(group(1, 'n1'), without)).toEqual({
      tone: 'warn', text: '2 of 3', more: 'n3 unavailable; cannot tolerate another failure',
    })
    const five = group(1, 'n1', { voters: ['n1', 'n2', 'n3', 'n4', 'n5'] })
    expect(groupBadge(five, [down('n5')]).more).toBe('n5 unavailable; tolerates 1 more failure')
    expect(groupBadge(group(1, 'n1', { learners: ['n4'] }), [finding('membership_change', '', { group: 1 })]).text).toBe('changing membership')
  })

  it('shows the role of a node in a group', () => {
    const one = group(1, 'n1', { learners: ['n4'] })
    one.replicas.push({ node: 'n4', role: 'follower', term: 3, applied: 1, lag: 89, log_bytes: 0 })
    expect(cellOf(one, node('n1'))).toMatchObject({ role: 'leader' })
    expect(cellOf(one, node('n4'))).toMatchObject({ role: 'learner', tone: 'warn' })
    expect(cellOf(one, node('n9'))).toEqual({ kind: 'none' })
    one.replicas.splice(1, 1)
    expect(cellOf(one, silent('n2'))).toEqual({ kind: 'silent' })
  })

  it('cycles through 10 colors', () => {
    expect([null, 0, 1, 10, 11].map(groupColour)).toEqual(['g-none', 'g-controller', 'g0', 'g9', 'g0'])
  })

  it('counts the shards of each group, including empty groups and unassigned shards', () => {
    const now = cluster({
      config: { number: 2, shards: 3, groups: [1, 2, 3] },
      shards: [serving(0, 1), serving(1, 2), { shard: 2, owner: null, phase: 'unassigned', holders: [] }],
    })
    expect([...shardsByGroup(now)]).toEqual([[1, [0]], [2, [1]], [3, []], [null, [2]]])
  })
})

describe('the cluster health summary', () => {
  it.each([
    ['3 nodes and 2 groups are healthy', 'good', cluster()],
    ['n2 is not responding', 'warn', cluster({ findings: [down('n2')] })],
    ['2 of 4 shards served; stalled; n2 is not responding', 'bad', cluster({ findings: [down('n2'), finding('log_stalled', 'stalled', { group: 1 })] })],
    [
      '0 of 4 shards served; start n2; 0; 1; 2; 3; 4',
      'bad',
      cluster({ findings: [...[0, 1, 2, 3, 4, 5, 6].map((gid) => finding('no_leader', `${gid}`, { group: gid })), finding('no_leader', 'start n2')] }),
    ],
    [
      '3 nodes and 2 groups are healthy; 1 shard migrating',
      'idle',
      cluster({ shards: [{ shard: 0, owner: 2, phase: 'moving', holders: [held(1, 'moving')] }] }),
    ],
  ])('%s', (text, tone, now) => {
    expect(standing(now)).toMatchObject({ tone, text })
  })
})

describe('the targets of an action', () => {
  it('offers only nodes that can lead, and an unused group ID', () => {
    const now = cluster({ nodes: [node('n1'), silent('n2'), node('n3'), node('n4')] })
    expect(successors(group(1, 'n1'), now)).toEqual(['n3'])
    expect(nextGid(cluster({ groups: [group(7, 'n1')] }))).toBe(8)
  })
})

describe('keyboard navigation in a grid', () => {
  // 0 1 2 3
  // 4 5 6 7
  // 8 9
  it.each([
    ['ArrowRight', 3, 4],
    ['ArrowRight', 9, 9],
    ['ArrowLeft', 4, 3],
    ['ArrowLeft', 0, 0],
    ['ArrowDown', 1, 5],
    ['ArrowDown', 6, 6],
    ['ArrowUp', 9, 5],
    ['ArrowUp', 2, 2],
    ['Home', 7, 0],
    ['End', 0, 9],
    ['a', 5, null],
  ])('%s at %d', (key, at, next) => {
    expect(moved(key, at, 10, 4)).toBe(next)
  })
})

describe('formatting and URLs', () => {
  it('formats values compactly', () => {
    expect([rate(null), rate(0), rate(2.5), rate(3), rate(1234.5)]).toEqual(['–', '0', '2.5', '3', '1,235'])
    expect([milliseconds(null), milliseconds(0.05), milliseconds(7.5), milliseconds(2500)]).toEqual(['–', '0.05 ms', '7.5 ms', '2.5 s'])
    expect([bytes(17), bytes(1536), bytes(20 * 1024 * 1024)]).toEqual(['17 B', '1.5 KiB', '20 MiB'])
    expect([duration(0.4), duration(59), duration(3700), duration(200_000), duration(null)]).toEqual(['0.4 s', '59 s', '1 h 1 min', '2 d 7 h', '–'])
    expect([ranges([]), ranges([0, 1, 2, 5, 7, 8])]).toEqual(['', '0–2, 5, 7–8'])
    expect([listed([]), listed(['a']), listed(['a', 'b', 'c'])]).toEqual(['', 'a', 'a, b and c'])
  })

  it('builds the URLs of other nodes and parses the view', () => {
    const known = new Map([['n1', 'h:1'], ['n2', 'h:2']])
    expect(otherPages(known, 'n1', 'https:')).toEqual([['n2', 'https://h:2/']])
    expect(['', '#/', '#/keys', '#/keys?x', '#/nothing', '#main'].map(viewOf)).toEqual(['overview', 'overview', 'keys', 'keys', 'overview', 'overview'])
  })
})
