// Client for the key/value HTTP API. Keys and values are byte arrays.

import { bytesOf, fromBase64, keyPath, percentEncoded } from '../model/bytes'
import { countQuery, listQuery, type Selection } from '../model/selection'
import { ask, Refused } from './http'

export const PAGE_KEYS = 50
export const COUNT_TIMEOUT_MS = 120_000
const KEEP_BYTES_MAX = 960 * 1024 // a write with `keep` has the size limit of a small transaction
const OCTETS = 'application/octet-stream'

export type Listed = { key: Uint8Array; version: number; isPrefix: boolean }
export type Page = { rows: Listed[]; token: string | null }
export type Value = { value: Uint8Array; version: string } // a string, because versions have 63 bits and a number holds only 53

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

export const FILE = 'file'

/** Returns null if the key does not exist, and FILE if it holds a file (see files.ts). */
export async function get(key: Uint8Array): Promise<Value | typeof FILE | null> {
  try {
    const answer = await ask(at('/kv/', key), { headers: { accept: OCTETS }, cache: 'no-store' })
    return { value: new Uint8Array(await answer.arrayBuffer()), version: versionOf(answer) }
  } catch (error) {
    if (error instanceof Refused && error.status === 404) return null
    if (error instanceof Refused && error.name === 'is-a-file') return FILE
    throw error
  }
}

export const ABSENT = 'absent'
export type Condition = string | null // the expected version, ABSENT, or null for an unconditional write

/** Returns the remaining TTL in seconds, null if the key does not expire, or ABSENT. */
export async function ttl(key: Uint8Array): Promise<number | null | typeof ABSENT> {
  try {
    return ((await (await ask(at('/ttl/', key), { cache: 'no-store' })).json()) as { ttl: number | null }).ttl
  } catch (error) {
    if (error instanceof Refused && error.status === 404) return ABSENT
    throw error
  }
}

/** Sets the TTL, or removes it if `seconds` is null. The value and version do not change. */
export async function setTtl(key: Uint8Array, seconds: number | null): Promise<void> {
  const body = JSON.stringify({ ttl: seconds })
  await ask(at('/ttl/', key), seconds === null ? { method: 'DELETE' } : { method: 'PUT', headers: { 'content-type': 'application/json' }, body })
}

/** The TTL that a write sends: seconds, `keep`, or null, which removes any TTL. */
export type WriteTtl = number | 'keep' | null

/**
 * Returns a function that chooses the TTL for one write, so that the write preserves the key's current TTL.
 *
 * It chooses `keep` even if the key has no TTL, because another client can set one at any time without changing the
 * version. The exception is a value that is too large for `keep` (`size` is in bytes), which is sent without it if the
 * key has no TTL. It remembers its choice, because a retry must repeat the request exactly.
 *
 * If the key `hadTtl` and is gone, it throws a 412: the write would recreate the key without a TTL.
 */
export function preservingTtl(key: Uint8Array, hadTtl: boolean, size: number): () => Promise<WriteTtl> {
  const fits = key.length + size <= KEEP_BYTES_MAX
  let chosen: WriteTtl | undefined
  return async () => {
    if (chosen !== undefined) return chosen
    const current = await ttl(key)
    if (current === ABSENT && hadTtl) throw new Refused(412, 'expired', 'the key has expired or was deleted.', 'not-done')
    chosen = fits || typeof current === 'number' ? 'keep' : null
    return chosen
  }
}

/** Returns the new version. `name` is the idempotency key, which a retry must reuse. */
export async function put(key: Uint8Array, value: Uint8Array, only: Condition, ttl: WriteTtl, name: string): Promise<string> {
  const answer = await ask(at('/kv/', key), { method: 'PUT', headers: headers(only, name, ttl), body: bodyOf(value) })
  return versionOf(answer)
}

export async function append(key: Uint8Array, value: Uint8Array, ttl: WriteTtl, name: string): Promise<string> {
  const answer = await ask(at('/append/', key), { method: 'POST', headers: headers(null, name, ttl), body: bodyOf(value) })
  return versionOf(answer)
}

export async function remove(key: Uint8Array, only: Condition, name: string): Promise<void> {
  await ask(at('/kv/', key), { method: 'DELETE', headers: headers(only, name) })
}

/** A sibling that stands for a conflicting delete is null. */
export type Siblings = { own: Uint8Array | null; copies: (Uint8Array | null)[]; seen: string }

type Valued = { value?: string; value_base64?: string; deletion?: boolean }

/** Returns the first keys under `prefix` that have siblings, and the total number of such keys. */
export async function withCopies(prefix: Uint8Array): Promise<{ keys: Uint8Array[]; count: number }> {
  const found = (await (await ask(`/copies?prefix=${percentEncoded(prefix)}`)).json()) as { keys: Row[]; count: number }
  return { keys: found.keys.map(keyOf), count: found.count }
}

export async function siblings(key: Uint8Array): Promise<Siblings> {
  const found = (await (await ask(at('/copies/', key))).json()) as { own: Valued; copies: Valued[]; seen: string }
  return { own: valueOf(found.own), copies: found.copies.map((copy) => (copy.deletion ? null : (valueOf(copy) ?? new Uint8Array()))), seen: found.seen }
}

/** Writes the key (unless `value` is null) and deletes its siblings, if none has changed since `seen`. The TTL is preserved. */
export async function merge(key: Uint8Array, value: Uint8Array | null, seen: string): Promise<void> {
  const how = value === null ? { method: 'DELETE' } : { method: 'PUT', headers: { 'content-type': OCTETS }, body: bodyOf(value) }
  await ask(`${at('/copies/', key)}?seen=${seen}`, how)
}

export function keyOf(row: { key?: string | undefined; key_base64?: string | undefined }): Uint8Array {
  return row.key_base64 === undefined ? bytesOf(row.key ?? '') : fromBase64(row.key_base64)
}

function valueOf(row: Valued): Uint8Array | null {
  if (row.value_base64 !== undefined) return fromBase64(row.value_base64)
  return row.value === undefined ? null : bytesOf(row.value)
}

function headers(only: Condition, name: string, ttl: WriteTtl = null): Record<string, string> {
  const condition = only === null ? {} : only === ABSENT ? { 'if-none-match': '*' } : { 'if-match': `"${only}"` }
  return { 'content-type': OCTETS, accept: OCTETS, 'idempotency-key': name, ...condition, ...(ttl !== null && { 'shardkv-ttl': String(ttl) }) }
}

function bodyOf(value: Uint8Array): Blob {
  return new Blob([value as Uint8Array<ArrayBuffer>])
}

export function at(route: string, key: Uint8Array): string {
  const path = keyPath(key)
  if (path === null) throw new Refused(0, 'unaskable', 'Browsers remove "." and ".." from URL paths. Use the CLI to access this key.', 'not-done')
  return route + path
}

function versionOf(answer: Response): string {
  return /"(\d+)"/.exec(answer.headers.get('etag') ?? '')?.[1] ?? '0'
}
