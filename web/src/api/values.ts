// Reads and writes one key.
//
// No write needs an idempotency key. Each stores a whole value or deletes it, and by default it is conditional on a
// version, so that a retry cannot apply it twice.

import { ask, Refused } from './http'
import { type FileInfo, stat } from './files'
import { at, OCTETS } from './keys'

export type Value = { kind: 'value'; value: Uint8Array; version: string } // versions have 63 bits, and a number holds only 53

/** What a key holds. A collection is a list, hash, set, sorted set or stream of the Redis gateway. */
export type Content = Value | { kind: 'file'; file: FileInfo } | { kind: 'collection' } | { kind: 'absent' }

/** `ttl` is in seconds, and null if the key does not expire. For an absent key, it is the last one that was seen. */
export type Stored = Content & { ttl: number | null }

/** Reads a key and its TTL. A value is transferred only if it differs from the `known` one. */
export async function read(key: Uint8Array, known: Stored | null): Promise<Stored> {
  const [content, ttl] = await Promise.all([contentOf(key, known), ttlOf(key)])
  return content.kind === 'absent' || ttl === undefined ? { kind: 'absent', ttl: known?.ttl ?? null } : { ...content, ttl }
}

async function contentOf(key: Uint8Array, known: Content | null): Promise<Content> {
  const condition = known?.kind === 'value' ? { 'if-none-match': `"${known.version}"` } : {}
  try {
    const answer = await ask(at('/kv/', key), { headers: { accept: OCTETS, ...condition }, cache: 'no-store' })
    return { kind: 'value', value: new Uint8Array(await answer.arrayBuffer()), version: versionOf(answer) }
  } catch (error) {
    if (!(error instanceof Refused)) throw error
    if (error.status === 304 && known !== null) return known
    if (error.status === 404) return { kind: 'absent' }
    if (error.name === 'is-a-redis-collection') return { kind: 'collection' }
    if (error.name !== 'is-a-file') throw error
    const file = await stat(key)
    return file === null ? { kind: 'absent' } : { kind: 'file', file }
  }
}

/** Returns undefined if the key does not exist. */
async function ttlOf(key: Uint8Array): Promise<number | null | undefined> {
  try {
    return ((await (await ask(at('/ttl/', key), { cache: 'no-store' })).json()) as { ttl: number | null }).ttl
  } catch (error) {
    if (error instanceof Refused && error.status === 404) return undefined
    throw error
  }
}

/** Sets the TTL, or removes it if `seconds` is null. The value and version do not change. */
export async function setTtl(key: Uint8Array, seconds: number | null): Promise<void> {
  const body = JSON.stringify({ ttl: seconds })
  await ask(at('/ttl/', key), seconds === null ? { method: 'DELETE' } : { method: 'PUT', headers: { 'content-type': 'application/json' }, body })
}

/** The state that a write requires of its key. */
export type Condition = { version: string } | 'exists' | 'absent' | 'none'

/** Returns the new version. A `ttl` of null removes any TTL. */
export async function put(key: Uint8Array, value: Uint8Array, only: Condition, ttl: number | 'keep' | null): Promise<string> {
  const headers = { 'content-type': OCTETS, ...(ttl !== null && { 'shardkv-ttl': String(ttl) }) }
  return versionOf(await write(key, only, { method: 'PUT', headers, body: new Blob([value as Uint8Array<ArrayBuffer>]) }))
}

export async function remove(key: Uint8Array, only: Condition): Promise<void> {
  await write(key, only, { method: 'DELETE' })
}

async function write(key: Uint8Array, only: Condition, init: RequestInit): Promise<Response> {
  const [condition, unmet] =
    typeof only === 'object'
      ? [{ 'if-match': `"${only.version}"` }, `the key is no longer at version ${only.version}.`]
      : CONDITIONS[only]
  try {
    return await ask(at('/kv/', key), { ...init, headers: { ...init.headers, accept: OCTETS, ...condition } })
  } catch (error) {
    throw error instanceof Refused && error.status === 412 ? new Refused(412, error.name, unmet, 'not-done') : error
  }
}

const CONDITIONS = {
  exists: [{ 'if-match': '*' }, 'the key has expired or was deleted.'],
  absent: [{ 'if-none-match': '*' }, 'the key already exists.'],
  none: [{}, ''],
} as const

function versionOf(answer: Response): string {
  return /"(\d+)"/.exec(answer.headers.get('etag') ?? '')?.[1] ?? '0'
}
