import { expect, it } from 'vitest'
import { parseTtl, ttlText } from '../src/model/ttl'

it.each([
  ['', null], [' 90 ', 90], ['2.5', 2.5], ['500ms', 0.5], ['5m', 300], ['12H', 43_200], ['7d', 604_800],
  ['1h30m', 5400], ['59 min 3 s', 3543], ['1.1h', 3960], ['1ms', 0.001], ['3650d', 315_360_000],
])('parses the TTL %j', (text, seconds) => {
  expect(parseTtl(text)).toBe(seconds)
})

it.each(['soon', '-5', '1e3', '5 weeks', '1h30', '1,5', 'm'])('names the accepted forms for %j', (text) => {
  expect(parseTtl(text)).toMatch(/such as 90, 5m/)
})

it.each(['0', '0.5ms', '3651d'])('names the range for %j', (text) => {
  expect(parseTtl(text)).toMatch(/between 1 ms and 10 years/)
})

it('counts down', () => {
  expect([ttlText(null, 5), ttlText(90, 0), ttlText(90, 89.5), ttlText(90, 91)]).toEqual(['none', '1 min 30 s', '1 s', 'expiring'])
})
