import { describe, expect, it } from 'vitest'
import { bytesOf } from '../src/model/bytes'
import { Cursors, positionOf, withPosition } from '../src/model/paging'
import { fragmentOf, hasSamePanel, hrefOf, type Open, placeOf, viewOf } from '../src/model/places'
import { selectionOf, selectionParameters } from '../src/model/selection'

const openOf = (fragment: string) => placeOf(fragment).open

describe('an open key', () => {
  it.each([bytesOf('greeting'), bytesOf('a/b?c#d%2F ä'), Uint8Array.from([0, 255, 37]), bytesOf('..')])('has its own URL: %s', (key) => {
    const open: Open = { kind: 'key', key }
    const fragment = hrefOf('keys', { open })
    expect(openOf(fragment)).toEqual(open)
    expect(viewOf(fragment)).toBe('keys')
    expect(fragment).toMatch(/^#\/keys\/[A-Za-z0-9\-._~%]+$/)
  })

  it('is parsed from an unencoded URL', () => {
    expect(openOf('#/keys/a/b ä%')).toEqual({ kind: 'key', key: bytesOf('a/b ä%') })
  })

  it('is absent if the URL has no key', () => {
    for (const fragment of ['', '#/keys', '#/keys/', '#/shards', '#/keys?x']) expect(openOf(fragment)).toEqual({ kind: 'nothing' })
    expect(openOf(hrefOf('keys', { open: { kind: 'new' } }))).toEqual({ kind: 'new' })
  })
})

describe('an address', () => {
  it.each<Open>([{ kind: 'nothing' }, { kind: 'new' }, { kind: 'key', key: bytesOf('a?new') }])('holds a listing and a page beside %j', (open) => {
    const selection = { prefix: 'a+ &new#%2F/', start: '\\xff', end: 'ä\\\\', delimiter: '?', reverse: true }
    const position = { number: 3, token: 'a+b=' }
    const fragment = fragmentOf({ view: 'keys', open, parameters: withPosition(selectionParameters(selection), position) })
    const place = placeOf(new URL(fragment, 'http://node').hash)
    expect([place.open, selectionOf(place.parameters), positionOf(place.parameters)]).toEqual([open, selection, position])
  })

  it.each(['#/constructor', '#/valueOf', '#/__proto__/key'])('shows the overview for %s', (fragment) => {
    expect(fragmentOf(placeOf(fragment))).toBe('#/')
  })

  it.each(['0', '-2', '1.5', 'x', '1e99'])('shows the first page for page=%s', (page) => {
    expect(positionOf(new URLSearchParams({ page, token: 't' }))).toEqual({ number: 1, token: null })
  })

  it.each([['#/keys/%61?prefix=b', true], ['#/keys/a?records=', true], ['#/keys/b', false], ['#/keys', false], ['#/usage/a', false]])(
    'knows whether %s keeps the editor of the key a',
    (fragment, expected) => expect(hasSamePanel(placeOf('#/keys/a'), placeOf(fragment))).toBe(expected),
  )
})

it('finds a page without its cursor once, and stops at the last page', async () => {
  const asked: (string | null)[] = []
  const read = async (token: string | null) => (asked.push(token), { token: token === 'xx' ? null : `${token ?? ''}x` })
  const cursors = new Cursors()
  const numbers = []
  for (const number of [2, 2, 9]) numbers.push((await cursors.load({ number, token: null }, read)).number)
  expect([numbers, asked]).toEqual([[2, 2, 3], [null, 'x', 'x', null, 'x', 'xx']])
})
