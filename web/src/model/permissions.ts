// Computes what the current user may list and write. The node enforces the permissions.

import type { UserDocument } from './documents'

/** Returns the sorted prefixes that a user may read, without nested ones. `['']` means every key. */
export function readablePrefixes(user: UserDocument): string[] {
  const all = user.operate ? [''] : [...new Set([...user.read, ...user.write])]
  return all.filter((prefix) => !all.some((other) => other !== prefix && prefix.startsWith(other))).sort()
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
