// Parsing and display of a key's TTL.

import { duration } from './format'

const UNIT_SECONDS: Record<string, number> = { ms: 0.001, s: 1, m: 60, min: 60, h: 3600, d: 86_400 }
const SECONDS_MIN = 0.001
const SECONDS_MAX = 10 * 365 * 86_400
const PART = /(\d+(?:\.\d+)?)\s*(ms|min|s|m|h|d)\s*/g

export const TTL_EXAMPLES = '90, 5m, 12h or 7d'

/** Parses a TTL such as `90`, `5m` or `1 h 30 min`. Returns seconds, null for `none` or an empty text, or an error message. */
export function parseTtl(typed: string): number | null | string {
  const text = typed.trim().toLowerCase()
  if (text === '' || text === 'none') return null
  const withUnits = /^\d+(\.\d+)?$/.test(text) ? `${text}s` : text
  if (withUnits.replace(PART, '') !== '') return `Enter the TTL in seconds or with a unit, such as ${TTL_EXAMPLES}.`
  let seconds = 0
  for (const [, amount, unit] of withUnits.matchAll(PART)) seconds += Number(amount) * UNIT_SECONDS[unit!]!
  if (seconds < SECONDS_MIN || seconds > SECONDS_MAX) return 'The TTL must be between 1 ms and 10 years.'
  return Math.round(seconds * 1000) / 1000
}

/** Describes what is left of a TTL that was read `elapsed` seconds ago. A null TTL means that the key does not expire. */
export function ttlText(ttl: number | null, elapsed: number): string {
  if (ttl === null) return 'none'
  return ttl > elapsed ? duration(Math.ceil(ttl - elapsed)) : 'expiring'
}
