import { expect, it } from 'vitest'
import type { Finding } from '../src/model/documents'
import { shardsServed, standing } from '../src/model/health'
import { filtered, textOf } from '../src/model/log'
import { withControllerName } from '../src/model/view'
import { cluster, event, held, serving } from './documents'

const outage = (kind: string, group: number): Finding => ({ kind, text: `group ${group} is down`, severity: 'error', node: '', group })

it.each([
  ['n1 leads group 0 in term 2', 'n1 leads the controller in term 2'],
  ["the controller (group 0), the controller's group and group 10", 'the controller, the controller and group 10'],
  ['group 0 is lost: `shardkv recover group 0` or --group 0', 'the controller is lost: `shardkv recover group 0` or --group 0'],
])('gives the controller one name in %j', (text, expected) => {
  expect(withControllerName(text)).toBe(expected)
})

const EVENTS = [
  event(1, 'leader', 'n1 leads group 0 in term 2'),
  event(2, 'leader', 'n12 leads group 12 in term 2'),
  event(3, 'shard', 'configuration 2 migrated 3 shards from groups 1, 2 to group 3', { shards: [42, 43, 44] }),
]

it.each([
  ['Controller', [1]],
  ['group 0', [1]],
  ['election', [2, 1]],
  ['election  n1', [1]],
  ['shard 43', [3]],
  ['shard 4', []],
  ['group 1', [3]],
  ['group 2', [3]],
])('finds events by %j', (search, numbers) => {
  expect(filtered(EVENTS, new Set(), search).map((each) => each.number)).toEqual(numbers)
})

it('names the shards of a migration', () => {
  expect(textOf(EVENTS[2]!)).toMatch(/ \(shards 42–44\)$/)
})

it('counts the shards that are served, and starts the summary of an outage with them', () => {
  const shards = [
    serving(0, 1),
    serving(1, 2),
    { ...serving(2, 2), holders: [held(1, 'moving'), held(2, 'arriving', { other: 1 })] },
    { ...serving(3, 2), holders: [] },
  ]
  expect(shardsServed(cluster({ shards, findings: [outage('not_served', 2)] }))).toBe(3)
  expect(standing(cluster({ shards, findings: [outage('log_stalled', 2)] })).text).toBe('1 of 4 shards served; group 2 is down')
})

it('keeps the problems that do not fit in the summary', () => {
  const findings = [1, 2, 3, 4, 5, 6, 7, 8].map((gid) => outage('no_leader', gid))
  expect(standing(cluster({ findings })).rest).toEqual(['group 7 is down', 'group 8 is down'])
})
