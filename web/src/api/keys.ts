// Lists and counts keys, which are byte arrays.

import { bytesOf, fromBase64, keyPath, percentEncoded } from '../model/bytes'
import { countQuery, listQuery, type Selection } from '../model/selection'
import { ask, Refused } from './http'

export const PAGE_KEYS = 50
export const COUNT_TIMEOUT_MS = 120_000
export const OCTETS = 'application/octet-stream'

export type Listed = { key: Uint8Array; version: number; isPrefix: boolean }
export type Page = { rows: Listed[]; token: string | null }

type Row = { key?: string; key_base64?: string; version: number; is_prefix?: boolean }

export async function list(prefix: Uint8Array, selection: Selection, token: string | null): Promise<Page> {
  const query = token === null ? '' : `&token=${percentEncoded(bytesOf(token))}`
  const answer = await ask(`/kv?${listQuery(prefix, selection)}&limit=${PAGE_KEYS}${query}`)
  const page = (await answer.json()) as { keys: Row[]; token: string | null }
  return {
    rows: page.keys.map((row) => ({ key: keyOf(row), version: row.version, isPrefix: row.is_prefix === true })),
    token: page.token,
  }
}

export async function count(prefix: Uint8Array, selection: Selection): Promise<number> {
  const answer = await ask(`/count?${countQuery(prefix, selection)}`, { signal: AbortSignal.timeout(COUNT_TIMEOUT_MS) })
  return ((await answer.json()) as { count: number }).count
}

export function keyOf(row: { key?: string | undefined; key_base64?: string | undefined }): Uint8Array {
  return row.key_base64 === undefined ? bytesOf(row.key ?? '') : fromBase64(row.key_base64)
}

export function at(route: string, key: Uint8Array): string {
  const path = keyPath(key)
  if (path === null) throw new Refused(0, 'unaskable', 'Browsers remove "." and ".." from URL paths. Use the CLI to access this key.', 'not-done')
  return route + path
}
