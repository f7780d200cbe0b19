// Counts and deletes all keys with a prefix.

import { percentEncoded } from '../model/bytes'
import type { ProblemDocument } from '../model/documents'
import { ask, Refused } from './http'

type Line = { deleted?: number; end?: boolean; problem?: ProblemDocument }

function at(prefix: Uint8Array): string {
  return prefix.length === 0 ? '/kv?all_keys=true' : `/kv?prefix=${percentEncoded(prefix)}`
}

export async function wouldRemove(prefix: Uint8Array): Promise<number> {
  const answer = await ask(`${at(prefix)}&dry_run=true`, { method: 'DELETE' })
  return ((await answer.json()) as { would_delete: number }).would_delete
}

/** Deletes the keys, and calls `tell` with each running total. Aborting `signal` stops the delete. */
export async function removePrefix(prefix: Uint8Array, tell: (deleted: number) => void, signal: AbortSignal): Promise<void> {
  const answer = await ask(at(prefix), { method: 'DELETE', headers: { accept: 'application/x-ndjson' }, signal })
  const pieces = answer.body!.pipeThrough(new TextDecoderStream()).getReader()
  let rest = ''
  try {
    for (let piece = await pieces.read(); !piece.done; piece = await pieces.read()) {
      const lines = (rest + piece.value).split('\n')
      rest = lines.pop() ?? ''
      for (const { deleted, end, problem } of lines.map((line) => JSON.parse(line) as Line)) {
        if (problem !== undefined) throw new Refused(problem.status, 'stopped', problem.detail, 'unknown')
        tell(deleted ?? 0)
        if (end) return
      }
    }
  } catch (error) {
    if (!(error instanceof TypeError || signal.aborted)) throw error // fetch reports network errors as TypeError
  }
  throw new Refused(0, 'unreachable', 'The connection closed before the delete finished. Some keys may remain.', 'unknown')
}
