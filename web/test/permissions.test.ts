import { expect, it } from 'vitest'
import { narrowed, readablePrefixes } from '../src/model/permissions'

it.each([
  [true, [], [], ['']],
  [false, [''], ['web/'], ['']],
  [false, ['web/', 'web/a/'], ['cart/', 'web/'], ['cart/', 'web/']],
  [false, [], [], []],
])('lists the outermost readable prefixes (operate %s, read %j, write %j)', (operate, read, write, expected) => {
  expect(readablePrefixes({ name: 'ada', operate, read, write })).toEqual(expected)
})

it.each([['', 'cart/'], ['w', 'web/'], ['web/a', 'web/a'], ['other/', 'other/']])('narrows %j to %j', (wanted, listed) => {
  expect(narrowed(wanted, ['cart/', 'web/'])).toBe(listed)
  expect(narrowed(wanted, [''])).toBe(wanted)
})
