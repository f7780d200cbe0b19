// Keys that hold a file. The node serves them under /files/ and refuses to read them under /kv/.

import { ask, Refused } from './http'
import { at } from './keys'

export type FileInfo = { size: number; modified: Date; etag: string }

/** Returns the file's metadata, or null if the key does not exist. */
export async function stat(key: Uint8Array): Promise<FileInfo | null> {
  try {
    const { headers } = await ask(urlOf(key), { method: 'HEAD', cache: 'no-store' })
    return {
      size: Number(headers.get('content-length')),
      modified: new Date(headers.get('last-modified') ?? ''),
      etag: (headers.get('etag') ?? '').replace(/^W\//, ''), // a compressing proxy may have weakened it
    }
  } catch (error) {
    if (error instanceof Refused && error.status === 404) return null
    throw error
  }
}

export function urlOf(key: Uint8Array): string {
  return at('/files/', key)
}

/** Fetches the whole file. There is no timeout, because a file can have any size. */
export async function content(key: Uint8Array): Promise<Blob> {
  const answer = await ask(urlOf(key), { cache: 'no-store' }, null)
  try {
    return await answer.blob()
  } catch {
    throw new Refused(0, 'interrupted', 'the download was interrupted. Retry, or use `shardkv files get`.', 'not-done')
  }
}

/** Deletes the file unless another client has replaced it since `stat`. */
export async function remove(key: Uint8Array, file: FileInfo): Promise<void> {
  await ask(urlOf(key), { method: 'DELETE', headers: { 'if-match': file.etag } })
}
