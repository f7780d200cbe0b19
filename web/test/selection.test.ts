import { expect, it } from 'vitest'
import { countQuery, deleteQuery, EVERYTHING, isValid, listQuery, parentOf, withVisibleSpaces } from '../src/model/selection'

it('sends only the options that are set', () => {
  const selection = { prefix: 'a', start: '', end: 'a\\xff', delimiter: '&', reverse: true }
  expect(listQuery({ ...EVERYTHING, prefix: 'a' })).toBe('prefix=a')
  expect(listQuery(selection)).toBe('prefix=a&end=a%FF&delimiter=%26&reverse=true')
  expect(countQuery(selection)).toBe('prefix=a&end=a%FF')
})

it('rejects an invalid escape in any field', () => {
  expect(isValid(EVERYTHING)).toBe(true)
  for (const field of ['prefix', 'start', 'end', 'delimiter']) expect(isValid({ ...EVERYTHING, [field]: '\\x' })).toBe(false)
})

it.each([
  ['a/b/', '/', 'a/'],
  ['a/b', '/', 'a/'],
  ['a/', '/', ''],
  ['//', '/', '/'],
  ['a::b::', '::', 'a::'],
])('goes up from %s at %s', (prefix, delimiter, parent) => {
  expect(parentOf(prefix, delimiter)).toBe(parent)
})

it.each([
  ['', '', '', 'all_keys=true'],
  ['', '\\x00', '', 'all_keys=true'],
  ['b', '', '', 'prefix=b'],
  ['', '', 'b', 'start=&end=b'],
  ['', 'b', '', 'start=b'],
  ['b', 'a', 'z', 'start=b&end=c'],
  ['b', 'b1', 'b2', 'start=b1&end=b2'],
  ['bb', 'b', '', 'start=bb&end=bc'],
  ['b', 'x', '', 'start=x&end=c'],
  ['b\\xff', 'a', '', 'start=b%FF&end=c'],
  ['\\xff', 'a', '', 'start=%FF'],
])('deletes only the keys with the prefix %j from %j to %j', (prefix, start, end, query) => {
  expect(deleteQuery({ ...EVERYTHING, prefix, start, end })).toBe(query)
})

it('makes white space visible', () => {
  expect(withVisibleSpaces(' a\u00a0%20 ')).toBe('\\x20a\\xc2\\xa0%20\\x20')
})
