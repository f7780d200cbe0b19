// Lists and counts keys, which are byte arrays.

import { bytesOf, fromBase64, keyPath, percentEncoded } from '../model/bytes'
import { countQuery, listQuery, type Selection } from '../model/selection'
import { ask, Refused } from './http'

const PAGE_KEYS = 50
const PAGE_TIMEOUT_MS = 30_000
export const COUNT_TIMEOUT_MS = 120_000
export const OCTETS = 'application/octet-stream'

export type Listed = { key: Uint8Array; version: number; isPrefix: boolean }
export type Page = { rows: Listed[]; token: string | null }

type Row = { key?: string; key_base64?: string; version: number; is_prefix?: boolean }

/** Requests one page of a listing of keys or records. */
export function askPage(path: string, token: string | null, signal: AbortSignal): Promise<Response> {
  const position = token === null ? '' : `&token=${percentEncoded(bytesOf(token))}`
  return ask(`${path}&limit=${PAGE_KEYS}${position}`, { signal }, PAGE_TIMEOUT_MS)
}

/** Requests a count of keys or records. */
export async function askCount(path: string, signal: AbortSignal): Promise<number> {
  const answer = await ask(path, { signal }, COUNT_TIMEOUT_MS)
  return ((await answer.json()) as { count: number }).count
}

export async function list(selection: Selection, token: string | null, signal: AbortSignal): Promise<Page> {
  const answer = await askPage(`/kv?${listQuery(selection)}`, token, signal)
  const page = (await answer.json()) as { keys: Row[]; token: string | null }
  return {
    rows: page.keys.map((row) => ({ key: keyOf(row), version: row.version, isPrefix: row.is_prefix === true })),
    token: page.token,
  }
}

export function count(selection: Selection, signal: AbortSignal): Promise<number> {
  return askCount(`/count?${countQuery(selection)}`, signal)
}

export function keyOf(row: { key?: string | undefined; key_base64?: string | undefined }): Uint8Array {
  return row.key_base64 === undefined ? bytesOf(row.key ?? '') : fromBase64(row.key_base64)
}

export function at(route: string, key: Uint8Array): string {
  const path = keyPath(key)
  if (path === null) throw new Refused(0, 'unaskable', 'Browsers remove "." and ".." from URL paths. Use the CLI to access this key.', 'not-done')
  return route + path
}
