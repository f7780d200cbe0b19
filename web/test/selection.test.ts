import { expect, it } from 'vitest'
import { bytesOf, escaped } from '../src/model/bytes'
import { countQuery, EVERYTHING, isValid, listQuery, parentOf } from '../src/model/selection'

it('sends only the options that are set', () => {
  const selection = { start: '', end: 'a\\xff', delimiter: '&', reverse: true }
  expect(listQuery(bytesOf('a'), EVERYTHING)).toBe('prefix=a')
  expect(listQuery(bytesOf('a'), selection)).toBe('prefix=a&end=a%FF&delimiter=%26&reverse=true')
  expect(countQuery(bytesOf('a'), selection)).toBe('prefix=a&end=a%FF')
})

it('rejects an invalid escape in any field', () => {
  expect(isValid(EVERYTHING)).toBe(true)
  for (const field of ['start', 'end', 'delimiter']) expect(isValid({ ...EVERYTHING, [field]: '\\x' })).toBe(false)
})

it.each([
  ['a/b/', '/', 'a/'],
  ['a/b', '/', 'a/'],
  ['a/', '/', ''],
  ['//', '/', '/'],
  ['a::b::', '::', 'a::'],
])('goes up from %s at %s', (prefix, delimiter, parent) => {
  expect(escaped(parentOf(bytesOf(prefix), bytesOf(delimiter)))).toBe(parent)
})
