// Versions have 63 bits but a JavaScript number has only 53, so a version must round-trip as a string.

import { afterEach, expect, test, vi } from 'vitest'

import { stat } from '../src/api/files'
import { get, preservingTtl, put, type Value } from '../src/api/keys'
import { bytesOf } from '../src/model/bytes'

afterEach(() => vi.unstubAllGlobals())

test('a version round-trips exactly', async () => {
  const etag = '"9007199254740995"'
  const asked: Headers[] = []
  vi.stubGlobal('sessionStorage', { getItem: () => null })
  vi.stubGlobal('fetch', async (_: string, init: RequestInit) => {
    asked.push(new Headers(init.headers))
    return new Response('value', { headers: { etag } })
  })

  const read = await get(bytesOf('key'))
  await put(bytesOf('key'), bytesOf('other'), (read as Value).version, null, 'name')

  expect(asked[1]?.get('if-match')).toBe(etag)
})

test('the ETag of a file is strong again after a proxy has weakened it', async () => {
  vi.stubGlobal('sessionStorage', { getItem: () => null })
  vi.stubGlobal('fetch', async () => new Response(null, { headers: { etag: 'W/"0a3a"' } }))

  expect((await stat(bytesOf('key')))?.etag).toBe('"0a3a"')
})

/** Makes the node answer successive requests for a TTL; `undefined` stands for a missing key. */
function ttlsAre(...ttls: (number | null | undefined)[]): void {
  vi.stubGlobal('sessionStorage', { getItem: () => null })
  vi.stubGlobal('fetch', async () => {
    const ttl = ttls.shift()
    return ttl === undefined ? Response.json({ type: '/problems/key-not-found' }, { status: 404 }) : Response.json({ ttl })
  })
}

test.each([60, null, undefined])('a write keeps a TTL that is set after the TTL was read as %s', async (ttl) => {
  ttlsAre(ttl)
  expect(await preservingTtl(bytesOf('key'), false, 5)()).toBe('keep')
})

test.each([
  [60, 'keep'],
  [null, null],
])('a retry of the largest value sends the same TTL as the first attempt (%s)', async (ttl, sent) => {
  ttlsAre(ttl, ttl === null ? 60 : null)
  const preserved = preservingTtl(bytesOf('key'), false, 1024 * 1024)
  expect([await preserved(), await preserved()]).toEqual([sent, sent])
})

test('a write does not recreate an expired key', async () => {
  ttlsAre(undefined)
  await expect(preservingTtl(bytesOf('key'), true, 5)()).rejects.toMatchObject({ status: 412, sure: 'not-done' })
})
