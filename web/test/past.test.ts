import { describe, expect, it } from 'vitest'
import type { PastDocument } from '../src/model/documents'
import { remembered, type Sample } from '../src/model/history'

const START = Date.parse('2026-11-21T12:00:00Z') / 1000
const NONE = { p50: null, p99: null }

const past = (...seconds: number[]): PastDocument => ({
  step_seconds: 5,
  samples: seconds.map((second) => ({
    at: new Date((START + second) * 1000).toISOString(),
    reads_per_second: second, writes_per_second: 0, rejected_per_second: 0, read_ms: NONE, write_ms: NONE,
  })),
})

const live = (second: number): Sample => ({
  at: START + second, reads: 1000 + second, writes: 0, rejected: 0,
  readMedian: null, readTail: null, writeMedian: null, writeTail: null,
})

const drawn = (history: readonly Sample[]) => history.map(({ at, reads }) => [at - START, reads])

describe('the charts', () => {
  it('start with the history from the nodes', () => {
    expect(drawn(remembered([live(12), live(13)], past(0, 5, 10)))).toEqual([[0, 0], [5, 5], [12, 1012], [13, 1013]])
    expect(drawn(remembered([], past(0, 5)))).toEqual([[0, 0], [5, 5]])
  })

  it('have a gap only where no samples exist', () => {
    const gap: Sample = { ...live(9), reads: null }
    expect(drawn(remembered([live(0), gap, live(20)], past(5, 10, 15)))).toEqual([[0, 1000], [5, 5], [10, 10], [15, 15], [20, 1020]])
    expect(drawn(remembered([live(0), live(40)], past()))).toEqual([[0, 1000], [39, null], [40, 1040]])
  })
})
