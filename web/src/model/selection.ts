// The range, direction and delimiter of the key browser's listing.

import { complaint, percentEncoded, unescaped } from './bytes'

/** The text fields hold escaped keys, as the user types them. An empty field is not set. */
export type Selection = { start: string; end: string; delimiter: string; reverse: boolean }

export const EVERYTHING: Selection = { start: '', end: '', delimiter: '', reverse: false }

export function isValid({ start, end, delimiter }: Selection): boolean {
  return [start, end, delimiter].every((text) => complaint(text) === null)
}

function parameter(name: string, text: string): string {
  return text === '' ? '' : `&${name}=${percentEncoded(unescaped(text))}`
}

/** Returns the query string for `GET /count`. */
export function countQuery(prefix: Uint8Array, { start, end }: Selection): string {
  return `prefix=${percentEncoded(prefix)}${parameter('start', start)}${parameter('end', end)}`
}

/** Returns the query string for `GET /kv`, without the paging parameters. */
export function listQuery(prefix: Uint8Array, selection: Selection): string {
  return countQuery(prefix, selection) + parameter('delimiter', selection.delimiter) + (selection.reverse ? '&reverse=true' : '')
}

/** Returns the prefix one level above `prefix`, such as `a/` for `a/b/`. */
export function parentOf(prefix: Uint8Array, delimiter: Uint8Array): Uint8Array {
  for (let end = prefix.length - 1; end >= delimiter.length; end--) {
    if (delimiter.every((byte, at) => prefix[end - delimiter.length + at] === byte)) return prefix.slice(0, end)
  }
  return new Uint8Array()
}
