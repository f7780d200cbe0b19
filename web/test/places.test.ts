import { describe, expect, it } from 'vitest'
import { bytesOf } from '../src/model/bytes'
import { fragmentOf, type Open, openOf, viewOf } from '../src/model/places'

describe('an open key', () => {
  it.each([bytesOf('greeting'), bytesOf('a/b?c#d%2F ä'), Uint8Array.from([0, 255, 37]), bytesOf('..')])('has its own URL: %s', (key) => {
    const open: Open = { kind: 'key', key }
    const fragment = fragmentOf(open)
    expect(openOf(fragment)).toEqual(open)
    expect(viewOf(fragment)).toBe('keys')
    expect(fragment).toMatch(/^#\/keys\/[A-Za-z0-9\-._~%]+$/)
  })

  it('is parsed from an unencoded URL', () => {
    expect(openOf('#/keys/a/b ä%')).toEqual({ kind: 'key', key: bytesOf('a/b ä%') })
  })

  it('is absent if the URL has no key', () => {
    for (const fragment of ['', '#/keys', '#/keys/', '#/shards', '#/keys?x']) expect(openOf(fragment)).toEqual({ kind: 'nothing' })
    expect(openOf(fragmentOf({ kind: 'new' }))).toEqual({ kind: 'new' })
  })
})
