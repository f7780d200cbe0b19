// The keys that the key browser lists, counts and deletes: a prefix and a range, with a direction and a delimiter.

import { bytesOf, complaint, escaped, percentEncoded, unescaped } from './bytes'
import { keyParameter, parametersOf } from './places'

/** The text fields hold escaped keys, as the user types them. An empty field is not set. */
export type Selection = { prefix: string; start: string; end: string; delimiter: string; reverse: boolean }

export const EVERYTHING: Selection = { prefix: '', start: '', end: '', delimiter: '', reverse: false }

export function selectionOf(parameters: URLSearchParams): Selection {
  const text = (name: string) => keyParameter(parameters, name)
  return { prefix: text('prefix'), start: text('start'), end: text('end'), delimiter: text('delimiter'), reverse: parameters.get('order') === 'descending' }
}

export function selectionParameters({ prefix, start, end, delimiter, reverse }: Selection): URLSearchParams {
  return parametersOf({ prefix, start, end, delimiter, order: reverse ? 'descending' : '' })
}

export function isValid({ prefix, start, end, delimiter }: Selection): boolean {
  return [prefix, start, end, delimiter].every((text) => complaint(text) === null)
}

export function hasRange({ start, end }: Selection): boolean {
  return start !== '' || end !== ''
}

function parameter(name: string, text: string): string {
  return text === '' ? '' : `&${name}=${percentEncoded(unescaped(text))}`
}

/** Returns the query string for `GET /count`. */
export function countQuery({ prefix, start, end }: Selection): string {
  return `prefix=${percentEncoded(unescaped(prefix))}${parameter('start', start)}${parameter('end', end)}`
}

/** Returns the query string for `GET /kv`, without the paging parameters. */
export function listQuery(selection: Selection): string {
  return countQuery(selection) + parameter('delimiter', selection.delimiter) + (selection.reverse ? '&reverse=true' : '')
}

/** Returns the query string for `DELETE /kv`, which takes a prefix or a range, but not both. */
export function deleteQuery(selection: Selection): string {
  if (selectsAll(selection)) return 'all_keys=true'
  if (!hasRange(selection)) return countQuery(selection)
  const { start, end } = boundsOf(selection)
  return `start=${percentEncoded(start)}${end === null ? '' : `&end=${percentEncoded(end)}`}`
}

/** Returns whether the selection excludes no key. The smallest key is a zero byte. */
export function selectsAll(selection: Selection): boolean {
  const { start, end } = boundsOf(selection)
  return end === null && compare(start, Uint8Array.of(0)) <= 0
}

/** Returns whether the selection's bounds lie among the keys that start with `prefix`. */
export function isWithin(selection: Selection, prefix: Uint8Array): boolean {
  const { start, end } = boundsOf(selection)
  return prefix.every((byte, at) => byte === start[at]) && endsNoLater(end, prefixEnd(prefix))
}

/** Intersects the prefix with the range. `end` is exclusive, and null if there is no limit. */
function boundsOf(selection: Selection): { start: Uint8Array; end: Uint8Array | null } {
  const prefix = unescaped(selection.prefix)
  const start = unescaped(selection.start)
  const end = selection.end === '' ? null : unescaped(selection.end)
  return { start: compare(prefix, start) < 0 ? start : prefix, end: endsNoLater(end, prefixEnd(prefix)) ? end : prefixEnd(prefix) }
}

function endsNoLater(end: Uint8Array | null, limit: Uint8Array | null): boolean {
  return limit === null || (end !== null && compare(end, limit) <= 0)
}

/** Returns the first key after all those that start with `prefix`, or null if there is none. */
function prefixEnd(prefix: Uint8Array): Uint8Array | null {
  const last = prefix.findLastIndex((byte) => byte < 0xff)
  return last < 0 ? null : prefix.slice(0, last + 1).with(last, prefix[last]! + 1)
}

function compare(one: Uint8Array, other: Uint8Array): number {
  const at = one.findIndex((byte, at) => byte !== other[at])
  return at < 0 || at >= other.length ? one.length - other.length : one[at]! - other[at]!
}

/** Also escapes the white space in escaped text, which would be invisible in a sentence. */
export function withVisibleSpaces(text: string): string {
  return text.replace(/\s/g, (space) => percentEncoded(bytesOf(space)).toLowerCase().replaceAll('%', '\\x'))
}

/** Returns the prefix one level above `prefix`, such as `a/` for `a/b/`. All three are escaped text. */
export function parentOf(prefix: string, delimiter: string): string {
  const [bytes, separator] = [unescaped(prefix), unescaped(delimiter)]
  for (let end = bytes.length - 1; end >= separator.length; end--) {
    if (separator.every((byte, at) => bytes[end - separator.length + at] === byte)) return escaped(bytes.slice(0, end))
  }
  return ''
}
