import { describe, expect, it } from 'vitest'
import { effects, isPossible, proposed } from '../src/model/actions'
import { cluster, group, node, silent } from './documents'

describe('an operator action', () => {
  it('starts with targets that can be used', () => {
    const now = cluster({
      config: { number: 2, shards: 4, groups: [1, 2, 3] },
      nodes: [node('n1'), node('n2', { placement: 'cordoned' }), node('n3'), silent('n4'), node('n5')],
      groups: [group(1, 'n1'), group(2, null), group(3, 'n3')],
    })
    expect(proposed('move', { shard: 0 }, now)).toMatchObject({ gid: 3 })
    expect(proposed('transfer', { gid: 1 }, now)).toMatchObject({ node: 'n3' })
    expect(proposed('join', {}, now)).toMatchObject({ gid: '4', nodes: ['n1', 'n3', 'n5'] })
  })

  it('cannot move a shard or remove a group in a cluster with one group', () => {
    const now = cluster({ config: { number: 1, shards: 4, groups: [1] } })
    expect((['move', 'transfer', 'join', 'leave'] as const).filter((kind) => isPossible(kind, now))).toEqual(['transfer', 'join'])
  })

  it('has no effects if the configuration stays the same', () => {
    expect(effects({ expect: 1, config: 1, moves: [], waiting: [] })).toEqual([])
  })
})
