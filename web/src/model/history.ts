// Time series for the charts: a few minutes of samples, about one per second.

import type { ClusterDocument, PastDocument } from './documents'

export type Sample = {
  at: number // seconds since the epoch
  reads: number | null
  writes: number | null
  rejected: number | null
  readMedian: number | null
  readTail: number | null
  writeMedian: number | null
  writeTail: number | null
}

export const WINDOW_SECONDS = 300
const PAUSE_SECONDS = 0.85 // minimum sample interval; snapshots arrive faster during migrations
const GAP_SECONDS = 11 // two sampling intervals of /cluster/past

const nothing = (at: number): Sample => ({
  at, reads: null, writes: null, rejected: null,
  readMedian: null, readTail: null, writeMedian: null, writeTail: null,
})

/** Appends a sample for the snapshot, and inserts a gap if none arrived for `GAP_SECONDS`. */
export function sampled(history: readonly Sample[], now: ClusterDocument): readonly Sample[] {
  const at = Date.parse(now.at) / 1000
  const last = history[history.length - 1]
  if (Number.isNaN(at) || (last !== undefined && at - last.at < PAUSE_SECONDS && at >= last.at)) return history
  // Another node's clock may be behind. Drop samples newer than this one so that no interval is drawn twice.
  const kept = history.filter((sample) => sample.at < at && sample.at > at - WINDOW_SECONDS)
  const hole = kept.length > 0 && at - kept[kept.length - 1]!.at > GAP_SECONDS
  const known = now.nodes.some((node) => node.reads_per_second !== null)
  const { rates } = now
  const sample: Sample = {
    at,
    reads: known ? rates.reads_per_second : null,
    writes: known ? rates.writes_per_second : null,
    rejected: known ? rates.rejected_per_second : null,
    readMedian: rates.read_ms.p50,
    readTail: rates.read_ms.p99,
    writeMedian: rates.write_ms.p50,
    writeTail: rates.write_ms.p99,
  }
  return hole ? [...kept, nothing(at - GAP_SECONDS + 1), sample] : [...kept, sample]
}

/** Fills in periods without local samples from the history that the nodes retain. */
export function remembered(history: readonly Sample[], past: PastDocument): readonly Sample[] {
  const known = history.filter((sample) => sample.reads !== null)
  const before = past.samples
    .map((one): Sample => ({
      at: Date.parse(one.at) / 1000,
      reads: one.reads_per_second,
      writes: one.writes_per_second,
      rejected: one.rejected_per_second,
      readMedian: one.read_ms.p50,
      readTail: one.read_ms.p99,
      writeMedian: one.write_ms.p50,
      writeTail: one.write_ms.p99,
    }))
    .filter((one) => known.every((sample) => Math.abs(sample.at - one.at) >= past.step_seconds))
  const all = [...known, ...before].sort((a, b) => a.at - b.at)
  return all.flatMap((sample, at) => {
    const last = all[at - 1]
    return last !== undefined && sample.at - last.at > GAP_SECONDS ? [nothing(sample.at - 1), sample] : [sample]
  })
}

/** Returns the chart's columns: the timestamps, followed by one series per field. */
export function columns(history: readonly Sample[], fields: readonly (keyof Sample)[]): (number | null)[][] {
  return [history.map((sample) => sample.at), ...fields.map((field) => history.map((sample) => sample[field]))]
}

/** Returns the maximum and the latest value of a field. */
export function extent(history: readonly Sample[], field: keyof Sample): { most: number | null; last: number | null } {
  const known = history.map((sample) => sample[field]).filter((value): value is number => value !== null)
  return { most: known.length > 0 ? Math.max(...known) : null, last: history[history.length - 1]?.[field] ?? null }
}
