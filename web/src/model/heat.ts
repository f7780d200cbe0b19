// The documents of /usage and /hot, and the color levels that the shard map derives from them.

import { bytes, plural, rate } from './format'

export type Named = { key?: string; key_base64?: string }

export type UsageDocument = {
  keys: number
  size: number
  prefixes: { prefix?: string; prefix_base64?: string; keys: number; size: number }[]
  largest: (Named & { size: number })[]
  shards: { shard: number; keys: number; size: number }[]
  chunk_size: number
  prefix_error: number
}

export type HotDocument = {
  shards: { shard: number; reads: number; writes: number }[]
  read_keys: (Named & { rate: number })[]
  written_keys: (Named & { rate: number })[]
  missing: Record<string, string>
}

/** The level and description of each shard, the legend's label for each level, and a caveat that may be empty. */
export type Heat = { tiles: { level: number; figure: string }[]; labels: string[]; note: string }

const LEVELS = 5

/** Level 0 means nothing at all. The other levels divide the range up to the maximum evenly. */
function heatOf(shards: [value: number, figure: string][], format: (value: number) => string, none: string, note: string): Heat {
  const most = Math.max(0, ...shards.map(([value]) => value))
  const bounds = Array.from({ length: most === 0 ? 0 : LEVELS }, (_, at) => `up to ${format((most * (at + 1)) / LEVELS)}`)
  return {
    tiles: shards.map(([value, figure]) => ({ level: value === 0 ? 0 : Math.ceil((value / most) * LEVELS), figure })),
    labels: [none, ...bounds],
    note,
  }
}

export function loadHeat(hot: HotDocument, shards: number): Heat {
  const active = new Map(hot.shards.map((one) => [one.shard, one]))
  const all = Array.from({ length: shards }, (_, shard) => active.get(shard) ?? { reads: 0, writes: 0 })
  return heatOf(
    all.map(({ reads, writes }) => [reads + writes, `${rate(reads)} reads/s, ${rate(writes)} writes/s`]),
    (value) => `${value < 1 ? value.toFixed(2) : rate(value)} ops/s`,
    'idle',
    missingNote(hot),
  )
}

export function sizeHeat(usage: UsageDocument): Heat {
  return heatOf(
    usage.shards.map(({ keys, size }) => [size, `${plural(keys, 'key')}, ${bytes(size)}`]),
    bytes,
    'empty',
    usage.chunk_size === 0 ? '' : `Another ${bytes(usage.chunk_size)} of files is spread over all shards.`,
  )
}

export function missingNote(hot: HotDocument): string {
  const reasons = Object.entries(hot.missing).map(([node, reason]) => `${node} ${reason}`)
  return reasons.length === 0 ? '' : `Partial result: ${reasons.join('; ')}.`
}
