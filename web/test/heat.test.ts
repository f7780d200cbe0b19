import { expect, it } from 'vitest'
import { loadHeat, sizeHeat } from '../src/model/heat'

const QUIET = { shards: [], read_keys: [], written_keys: [], missing: {} }

it('gives the busiest shard the top level, and only idle shards level 0', () => {
  const shards = [{ shard: 3, reads: 400, writes: 100 }, { shard: 0, reads: 0, writes: 201 }, { shard: 1, reads: 0.1, writes: 0 }]
  const heat = loadHeat({ ...QUIET, shards, missing: { n2: 'did not respond' } }, 4)
  expect(heat.tiles.map((tile) => tile.level)).toEqual([3, 1, 0, 5])
  expect(heat.labels).toEqual(['idle', ...[100, 200, 300, 400, 500].map((bound) => `up to ${bound} ops/s`)])
  expect(heat.note).toContain('n2 did not respond')
})

it('has a single level if there is no traffic or data', () => {
  expect(loadHeat(QUIET, 2).labels).toEqual(['idle'])
  const empty = { keys: 0, size: 0, prefixes: [], largest: [], shards: [{ shard: 0, keys: 0, size: 0 }], chunk_size: 0, prefix_error: 0 }
  expect(sizeHeat(empty)).toEqual({ tiles: [{ level: 0, figure: '0 keys, 0 B' }], labels: ['empty'], note: '' })
})
