// The size and traffic reports.

import { percentEncoded } from '../model/bytes'
import type { HotDocument, UsageDocument } from '../model/heat'
import { ask } from './http'

/** Scans the keys under a prefix. The scan has no time limit, and the node stops it if `signal` aborts. */
export async function usage(prefix: Uint8Array, delimiter: Uint8Array, limit: number, signal: AbortSignal): Promise<UsageDocument> {
  const query = `prefix=${percentEncoded(prefix)}&delimiter=${percentEncoded(delimiter)}&limit=${limit}`
  return (await (await ask(`/usage?${query}`, { signal }, null)).json()) as UsageDocument
}

/** Returns the recent traffic. With a limit of 0, it has only shards and needs no key permissions. */
export async function hot(prefix: Uint8Array, limit: number, signal: AbortSignal): Promise<HotDocument> {
  return (await (await ask(`/hot?prefix=${percentEncoded(prefix)}&limit=${limit}`, { signal })).json()) as HotDocument
}
