// Versions have 63 bits but a JavaScript number has only 53, so a version must round-trip as a string.

import { afterEach, beforeEach, expect, test, vi } from 'vitest'

import { stat } from '../src/api/files'
import { put, read, type Value } from '../src/api/values'
import { bytesOf } from '../src/model/bytes'

beforeEach(() => vi.stubGlobal('localStorage', { getItem: () => null }))
afterEach(() => vi.unstubAllGlobals())

test('a version round-trips exactly', async () => {
  const etag = '"9007199254740995"'
  const asked: Headers[] = []
  vi.stubGlobal('sessionStorage', { getItem: () => null })
  vi.stubGlobal('fetch', async (_: string, init: RequestInit) => {
    asked.push(new Headers(init.headers))
    return Response.json({ ttl: null }, { headers: { etag } })
  })

  await put(bytesOf('key'), bytesOf('other'), (await read(bytesOf('key'), null)) as Value, null)

  expect(asked.at(-1)?.get('if-match')).toBe(etag)
})

test('the ETag of a file is strong again after a proxy has weakened it', async () => {
  vi.stubGlobal('sessionStorage', { getItem: () => null })
  vi.stubGlobal('fetch', async () => new Response(null, { headers: { etag: 'W/"0a3a"' } }))

  expect((await stat(bytesOf('key')))?.etag).toBe('"0a3a"')
})
