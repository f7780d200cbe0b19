import { expect, it } from 'vitest'
import { bytesOf } from '../src/model/bytes'
import { mayDelete, mayWrite, narrowed, readablePrefixes } from '../src/model/permissions'
import { EVERYTHING } from '../src/model/selection'

it.each([
  [true, [], [], ['']],
  [false, [''], ['web/'], ['']],
  [false, ['web/', 'web/a/'], ['cart/', 'web/'], ['cart/', 'web/']],
  [false, [], [], []],
])('lists the outermost readable prefixes (operate %s, read %j, write %j)', (operate, read, write, expected) => {
  expect(readablePrefixes({ name: 'ada', operate, read, write, read_keys: [], write_keys: [] })).toEqual(expected)
})

it.each([['', 'cart/'], ['w', 'web/'], ['web/a', 'web/a'], ['other/', 'other/']])('narrows %j to %j', (wanted, listed) => {
  expect(narrowed(wanted, ['cart/', 'web/'])).toBe(listed)
  expect(narrowed(wanted, [''])).toBe(wanted)
})

it.each([['cart/7', true], ['motd', true], ['motd2', false], ['web/a', false]])('knows whether %j may be written', (key, expected) => {
  expect(mayWrite({ name: 'ada', operate: false, read: ['web/'], write: ['cart/'], read_keys: [], write_keys: ['motd'] }, bytesOf(key))).toBe(expected)
})

it.each([
  [{ prefix: 'cart/' }, true],
  [{ prefix: 'cart' }, false],
  [{ prefix: 'motd' }, false],
  [{ start: 'cart/1', end: 'cart0' }, true],
  [{ start: 'cart/1' }, false],
])('knows whether %j may be deleted', (selection, expected) => {
  const user = { name: 'ada', operate: false, read: [''], write: ['cart/'], read_keys: [], write_keys: ['motd'] }
  expect(mayDelete(user, { ...EVERYTHING, ...selection })).toBe(expected)
})
