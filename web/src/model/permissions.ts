// Computes what the current user may list and write. The node enforces the permissions.

import { bytesOf, escaped } from './bytes'
import type { UserDocument } from './documents'
import { isWithin, type Selection } from './selection'

/** Returns the sorted prefixes that a user may read, as escaped text and without nested ones. `['']` means every key. */
export function readablePrefixes(user: UserDocument): string[] {
  const all = user.operate ? [''] : [...new Set([...user.read, ...user.write])]
  return all.filter((prefix) => !all.some((other) => other !== prefix && prefix.startsWith(other))).sort().map((prefix) => escaped(bytesOf(prefix)))
}

/**
 * Returns the prefix to list when the user asks for `wanted`.
 *
 * The node rejects a listing that could include a forbidden key, so a prefix that is too short is
 * extended to the first readable one. Any other prefix is left for the node to authorize.
 */
export function narrowed(wanted: string, readable: readonly string[]): string {
  return readable.find((prefix) => prefix.startsWith(wanted)) ?? wanted
}

export function mayWrite(user: UserDocument, key: Uint8Array): boolean {
  const text = new TextDecoder('utf-8', { ignoreBOM: true }).decode(key)
  return user.operate || user.write_keys.includes(text) || user.write.some((prefix) => text.startsWith(prefix))
}

export function mayWriteAny(user: UserDocument): boolean {
  return user.operate || user.write.length > 0 || user.write_keys.length > 0
}

/** The node deletes a range only if one of the user's prefixes covers all of it. */
export function mayDelete(user: UserDocument, selection: Selection): boolean {
  return user.operate || user.write.some((prefix) => isWithin(selection, bytesOf(prefix)))
}
