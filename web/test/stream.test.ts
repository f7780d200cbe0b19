import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { ask, LOGGED_IN } from '../src/api/http'
import { watchCluster } from '../src/api/stream'
import { watch } from '../src/api/watch'
import { escaped } from '../src/model/bytes'
import type { Message } from '../src/model/state'
import { cluster, event } from './documents'

/** A response whose body the test writes. */
class Source {
  static all: Source[] = []
  body!: ReadableStreamDefaultController<Uint8Array>
  readonly response = new Response(new ReadableStream({ start: (body) => void (this.body = body) }))

  constructor(readonly signal: AbortSignal) {
    Source.all.push(this)
    signal.addEventListener('abort', () => this.body.error(signal.reason))
  }
  async write(text: string, length = Infinity) {
    const bytes = new TextEncoder().encode(text)
    for (let at = 0; at < bytes.length; at += length) this.body.enqueue(bytes.slice(at, at + length))
    await pass(0)
  }
  say(name: string, document: object) {
    return this.write(`event: ${name}\ndata: ${JSON.stringify(document)}\n\n`)
  }
}

const pass = (ms: number) => vi.advanceTimersByTimeAsync(ms)
const newest = () => Source.all.at(-1)!
const serve = () => vi.stubGlobal('fetch', async (_: string, { signal }: { signal: AbortSignal }) => new Source(signal).response)

function refuse(status: number, detail: string) {
  const refusing = vi.fn(async () => Response.json({ type: '/problems/some', detail }, { status }))
  vi.stubGlobal('fetch', refusing)
  return refusing
}

function setHidden(hidden: boolean): void {
  Object.assign(document, { hidden }).dispatchEvent(new Event('visibilitychange'))
}

let told: Message[]
let stop: AbortController

beforeEach(() => {
  vi.useFakeTimers()
  const stored = new Map<string, string>()
  vi.stubGlobal('localStorage', { getItem: (key: string) => stored.get(key) ?? null, setItem: stored.set.bind(stored), removeItem: stored.delete.bind(stored) })
  vi.stubGlobal('window', Object.assign(new EventTarget(), { setTimeout }))
  vi.stubGlobal('document', new EventTarget())
  serve()
  Source.all = []
  told = []
  stop = new AbortController()
})

afterEach(() => {
  stop.abort()
  vi.unstubAllGlobals()
  vi.useRealTimers()
})

describe('the event stream', () => {
  const start = () => watchCluster((message) => told.push(message), stop.signal)

  it('delivers snapshots and events', async () => {
    start()
    await newest().say('cluster', cluster())
    await newest().say('log', event(1, 'node', 'n2 is not responding'))
    expect(told).toEqual([
      { kind: 'cluster', document: cluster() },
      { kind: 'event', document: event(1, 'node', 'n2 is not responding') },
    ])
  })

  it('reports a lost connection and reconnects until it succeeds', async () => {
    start()
    vi.stubGlobal('fetch', () => Promise.reject(new TypeError('refused')))
    newest().body.error(new TypeError('reset'))
    await pass(60_000)
    expect(told.at(-1)).toMatchObject({ kind: 'lost', why: 'The connection failed.' })
    serve()
    await pass(2000)
    await newest().say('cluster', cluster())
    expect(told.at(-1)).toMatchObject({ kind: 'cluster' })
    expect(Source.all.filter((source) => !source.signal.aborted)).toEqual([newest()])
  })

  it('reports why the node rejected the request', async () => {
    refuse(429, 'too many event streams')
    start()
    await pass(0)
    expect(told).toMatchObject([{ kind: 'lost', why: 'The node returned an error: too many event streams.' }])
  })

  it('waits for a login after a denial', async () => {
    const requests = refuse(401, 'log in')
    start()
    await pass(20_000)
    expect(requests).toHaveBeenCalledTimes(1)
    window.dispatchEvent(new Event(LOGGED_IN))
    await pass(0)
    expect(requests).toHaveBeenCalledTimes(2)
  })

  it('times out when a node keeps the connection open but sends nothing', async () => {
    start()
    await pass(4900)
    await newest().say('cluster', cluster())
    await pass(4900)
    expect(told).toHaveLength(1)
    await pass(200)
    expect(told.at(-1)).toMatchObject({ kind: 'lost', why: 'The node stopped sending events.' })
    expect(Source.all[0]!.signal.aborted).toBe(true)
  })

  it('closes once the tab has been hidden for a while, and reopens when it is visible', async () => {
    start()
    setHidden(true)
    for (let seconds = 0; seconds < 30; seconds++) {
      await newest().say('cluster', cluster())
      await pass(1000)
    }
    await pass(60_000)
    expect(told.at(-1)).toEqual({ kind: 'resting' })
    expect(Source.all.map((source) => source.signal.aborted)).toEqual([true])
    setHidden(false)
    expect(Source.all).toHaveLength(2)
  })

  it('takes the stream back from a tab that relays nothing', async () => {
    start()
    localStorage.setItem('shardkv.events', 'a tab that then crashes')
    window.dispatchEvent(new Event('storage'))
    await pass(7000)
    expect(Source.all.map((source) => source.signal.aborted)).toEqual([true])
    await pass(1000)
    expect(Source.all).toHaveLength(2)
  })
})

describe('a watch', () => {
  const READY = 'retry: 1000\nid: 0\n\nevent: ready\ndata: {}\n\n'
  const CHANGES = 'event: change\ndata: {"key":"a","value":"1\u20282"}\n\n: still here\n\nevent: change\ndata: {"key_base64":"/w=="}\n\n'

  it.each([1, 7, 1000])('reads chunks of %i bytes, and reports the gap after a silence', async (length) => {
    const keys: (string | null)[] = []
    stop.signal.onabort = watch(new Uint8Array(), (key) => keys.push(key && escaped(key)))
    await newest().write(READY + CHANGES, length)
    await pass(26_000)
    await newest().write(READY)
    expect(keys).toEqual([null, 'a', '\\xff', null])
    expect(Source.all).toHaveLength(2)
  })
})

it.each([
  ['GET', 'not-done'],
  ['POST', 'unknown'],
])('a response to %s that is cut off is a transient failure', async (method, sure) => {
  const answer = await ask('/count', { method })
  await newest().write('{"cou')
  newest().body.error(new TypeError('reset'))
  await expect(answer.json()).rejects.toMatchObject({ isTransient: true, sure })
})
