import { describe, expect, it } from 'vitest'
import { BadEscape, bytesOf, escaped, fromBase64, hexLines, keyPath, percentEncoded, sameBytes, textOf, toBase64, unescaped } from '../src/model/bytes'
import { shardOf } from '../src/model/routing'

const bytes = (...values: number[]) => Uint8Array.from(values)

describe('byte escaping', () => {
  it.each([
    ['plain text', bytesOf('user/1'), 'user/1'],
    ['text of other scripts', bytesOf('clé-鍵-🔑'), 'clé-鍵-🔑'],
    ['a backslash', bytesOf('a\\b'), 'a\\\\b'],
    ['an invalid UTF-8 byte', bytes(0x61, 0xff, 0x62), 'a\\xffb'],
    ['a truncated character', bytes(0xe2, 0x82), '\\xe2\\x82'],
    ['an overlong form', bytes(0xc0, 0x80), '\\xc0\\x80'],
    ['a surrogate', bytes(0xed, 0xa0, 0x80), '\\xed\\xa0\\x80'],
    ['control characters', bytesOf('a\u0000\n\u007f'), 'a\\x00\\x0a\\x7f'],
    ['a bidirectional override', bytesOf('\u202e'), '\\xe2\\x80\\xae'],
    ['a byte order mark', bytesOf('\ufeffa'), '\\xef\\xbb\\xbfa'],
    ['nothing', bytes(), ''],
  ])('round-trips %s', (_, raw, shown) => {
    expect(escaped(raw)).toBe(shown)
    expect(unescaped(shown)).toEqual(raw)
  })

  it('shows every byte so that it can be typed', () => {
    const all = Uint8Array.from({ length: 512 }, (_, n) => n % 256)
    expect(unescaped(escaped(all))).toEqual(all)
  })

  it.each(['\\', '\\x', '\\x4', '\\xgg', '\\n'])('rejects %j', (text) => {
    expect(() => unescaped(text)).toThrow(BadEscape)
  })

  it('encodes a key for a path, and rejects segments that browsers remove', () => {
    expect(percentEncoded(bytesOf('a b/ä%'))).toBe('a%20b%2F%C3%A4%25')
    expect(keyPath(bytesOf('./..'))).toBe('.%2F..')
    expect(keyPath(bytesOf('..'))).toBeNull()
    expect(new URL('/kv/' + keyPath(bytesOf('a/../b')), 'http://n').pathname).toBe('/kv/a%2F..%2Fb')
  })

  it('round-trips base64, including a 1 MB value', () => {
    const big = Uint8Array.from({ length: 1 << 20 }, (_, n) => (n * 7) % 256)
    expect(sameBytes(fromBase64(toBase64(big)), big)).toBe(true)
  }, 60_000)

  it('limits a hex dump to the requested length', () => {
    expect(hexLines(bytesOf('shardkv has bytes'), 99)).toEqual([
      { offset: '00000000', hex: '73 68 61 72 64 6b 76 20 68 61 73 20 62 79 74 65', text: 'shardkv has byte' },
      { offset: '00000010', hex: '73', text: 's' },
    ])
    expect(hexLines(new Uint8Array(5000), 32)).toHaveLength(2)
  })

  it('detects valid UTF-8', () => {
    expect(textOf(bytesOf('ä'))).toBe('ä')
    expect(textOf(bytes(0xff))).toBeNull()
  })
})


describe('the shard of a key', () => {
  // The expected values come from shardkv.common.routing.SlotRouting(64) in Python.
  it.each([
    ['greeting', 49],
    ['{t}/1', 62],
    ['{t}/other', 62],
    ['{}/1', 54],
    ['', 0],
  ])('%s', (key, shard) => {
    expect(shardOf(bytesOf(key), 64)).toBe(shard)
  })
})
