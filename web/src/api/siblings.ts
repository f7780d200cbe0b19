// Siblings: conflicting values that result from hinted handoff (see docs/hinted-handoff.md).

import { bytesOf, fromBase64, percentEncoded } from '../model/bytes'
import { ask } from './http'
import { at, keyOf, OCTETS } from './keys'

/** A sibling that stands for a conflicting delete is null. `seen` identifies the state of the key and all its siblings. */
export type Siblings = { own: Uint8Array | null; siblings: (Uint8Array | null)[]; seen: string }

type Row = { key?: string; key_base64?: string; value?: string; value_base64?: string; deletion?: boolean }

/** Returns the first keys under `prefix` that have siblings, and the total number of such keys. */
export async function find(prefix: Uint8Array): Promise<{ keys: Uint8Array[]; count: number }> {
  const found = (await (await ask(`/copies?prefix=${percentEncoded(prefix)}`)).json()) as { keys: Row[]; count: number }
  return { keys: found.keys.map(keyOf), count: found.count }
}

export async function read(key: Uint8Array): Promise<Siblings> {
  const found = (await (await ask(at('/copies/', key))).json()) as { own: Row; copies: Row[]; seen: string }
  return { own: valueOf(found.own), siblings: found.copies.map((row) => (row.deletion ? null : (valueOf(row) ?? new Uint8Array()))), seen: found.seen }
}

/** Writes the key (unless `value` is null) and deletes its siblings, if none has changed since `seen`. The TTL is preserved. */
export async function merge(key: Uint8Array, value: Uint8Array | null, seen: string): Promise<void> {
  const how = value === null ? { method: 'DELETE' } : { method: 'PUT', headers: { 'content-type': OCTETS }, body: new Blob([value as Uint8Array<ArrayBuffer>]) }
  await ask(`${at('/copies/', key)}?seen=${seen}`, how)
}

function valueOf(row: Row): Uint8Array | null {
  if (row.value_base64 !== undefined) return fromBase64(row.value_base64)
  return row.value === undefined ? null : bytesOf(row.value)
}
