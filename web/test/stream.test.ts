import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { watch } from '../src/api/stream'
import type { Message } from '../src/model/state'
import { cluster, event } from './documents'

/** A fake EventSource that the test controls. */
class Source {
  static all: Source[] = []
  closed = false
  onerror: (() => void) | null = null
  private readonly hears = new Map<string, (event: { data: string }) => void>()

  constructor(readonly url: string) {
    Source.all.push(this)
  }
  addEventListener(kind: string, hear: (event: { data: string }) => void) {
    this.hears.set(kind, hear)
  }
  close() {
    this.closed = true
  }
  say(kind: string, document: object) {
    this.hears.get(kind)!({ data: JSON.stringify(document) })
  }
}

const page = { visibilityState: 'visible', seen: () => undefined as void, addEventListener: (_: string, seen: () => void) => (page.seen = seen) }
const newest = () => Source.all[Source.all.length - 1]!
let told: Message[]

beforeEach(() => {
  vi.useFakeTimers()
  Source.all = []
  page.visibilityState = 'visible'
  vi.stubGlobal('EventSource', Source)
  vi.stubGlobal('window', globalThis)
  vi.stubGlobal('document', page)
  vi.stubGlobal('fetch', () => Promise.reject(new TypeError('refused')))
  told = []
  watch((message) => told.push(message))
})

afterEach(() => {
  vi.unstubAllGlobals()
  vi.useRealTimers()
})

describe('the event stream', () => {
  it('delivers snapshots and events', () => {
    newest().say('cluster', cluster())
    newest().say('log', event(1, 'node', 'n2 is not responding'))
    expect(told).toEqual([
      { kind: 'cluster', document: cluster() },
      { kind: 'event', document: event(1, 'node', 'n2 is not responding') },
    ])
  })

  it('reports a lost connection and reconnects until it succeeds', async () => {
    newest().onerror!()
    await vi.advanceTimersByTimeAsync(0)
    expect(told).toMatchObject([{ kind: 'lost', why: 'The connection failed.' }])
    for (let tries = 2; tries < 6; tries++) {
      await vi.advanceTimersByTimeAsync(2000)
      expect(Source.all).toHaveLength(tries)
      newest().onerror!()
    }
    await vi.advanceTimersByTimeAsync(2000)
    newest().say('cluster', cluster())
    expect(told.at(-1)).toMatchObject({ kind: 'cluster' })
    expect(Source.all.filter((source) => !source.closed)).toEqual([newest()])
  })

  it('reports why the node rejected the request', async () => {
    const problem = { type: '/problems/overloaded', title: 'Too Many Requests', status: 429, detail: 'too many event streams' }
    vi.stubGlobal('fetch', () => Promise.resolve(new Response(JSON.stringify(problem), { status: 429 })))
    newest().onerror!()
    await vi.advanceTimersByTimeAsync(0)
    expect(told).toMatchObject([{ kind: 'lost', why: 'The node returned an error: too many event streams.' }])
  })

  it('stops retrying when a login is required', async () => {
    vi.stubGlobal('fetch', async () => new Response('{}', { status: 401 }))
    newest().onerror!()
    await vi.advanceTimersByTimeAsync(10_000)
    expect(told).toEqual([{ kind: 'stranger' }])
    expect(Source.all).toHaveLength(1)
  })

  it('times out when a node keeps the connection open but sends nothing', async () => {
    newest().say('cluster', cluster())
    await vi.advanceTimersByTimeAsync(4900)
    newest().say('cluster', cluster())
    await vi.advanceTimersByTimeAsync(4900)
    expect(told).toHaveLength(2)
    await vi.advanceTimersByTimeAsync(200)
    expect(told.at(-1)).toMatchObject({ kind: 'lost', why: 'The node stopped sending events.' })
    expect(Source.all[0]!.closed).toBe(true)
  })

  it('closes while the tab is hidden and reopens when it is visible', async () => {
    newest().say('cluster', cluster())
    page.visibilityState = 'hidden'
    page.seen()
    const said = setInterval(() => newest().closed || newest().say('cluster', cluster()), 1000)
    await vi.advanceTimersByTimeAsync(29_000)
    expect(newest().closed).toBe(false)
    await vi.advanceTimersByTimeAsync(2000)
    expect(newest().closed).toBe(true)
    expect(told.at(-1)).toEqual({ kind: 'resting' })
    await vi.advanceTimersByTimeAsync(60_000)
    expect(Source.all).toHaveLength(1)
    clearInterval(said)
    page.visibilityState = 'visible'
    page.seen()
    expect(Source.all).toHaveLength(2)
  })

  it('ignores a late error response after reconnecting', async () => {
    let answer: (reason: Error) => void = () => undefined
    vi.stubGlobal('fetch', () => new Promise((_, failed) => (answer = failed)))
    newest().onerror!()
    page.seen() // the tab becomes visible, so the stream reopens immediately
    newest().say('cluster', cluster())
    answer(new TypeError('refused'))
    await vi.advanceTimersByTimeAsync(0)
    expect(told.map((message) => message.kind)).toEqual(['cluster'])
    expect(newest().closed).toBe(false)
  })

  it('stays open if the tab is hidden only briefly', async () => {
    newest().say('cluster', cluster())
    page.visibilityState = 'hidden'
    page.seen()
    await vi.advanceTimersByTimeAsync(3000)
    page.visibilityState = 'visible'
    page.seen()
    newest().say('cluster', cluster())
    await vi.advanceTimersByTimeAsync(4000)
    expect(Source.all).toHaveLength(1)
    expect(newest().closed).toBe(false)
  })
})
