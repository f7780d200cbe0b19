// Counts and deletes all keys with a prefix or in a range.

import type { ProblemDocument } from '../model/documents'
import { plural } from '../model/format'
import { deleteQuery, type Selection } from '../model/selection'
import { ask, Refused } from './http'
import { COUNT_TIMEOUT_MS } from './keys'

const SETTLE_MS = 300
const SETTLE_ROUNDS_MAX = 10 // the count also falls if keys expire or another client deletes them

type Line = { deleted?: number; end?: boolean; problem?: ProblemDocument }

export async function wouldRemove(selection: Selection, signal?: AbortSignal): Promise<number> {
  try {
    const answer = await ask(`/kv?${deleteQuery(selection)}&dry_run=true`, { method: 'DELETE', signal: signal ?? null }, COUNT_TIMEOUT_MS)
    return ((await answer.json()) as { would_delete: number }).would_delete
  } catch (error) {
    if (!(error instanceof Refused) || error.name !== 'unreachable') throw error
    throw new Refused(0, error.name, 'The node did not respond.', 'not-done') // unlike other deletes, a dry run changes nothing
  }
}

/** `deleted` is only a lower bound if the delete was stopped. `remaining` is null unless it was. */
export type Removal = { deleted: number; remaining: number | null }

/** Deletes the keys, and calls `tell` with each running total. Aborting `stop` ends the delete early. */
export async function removeAll(selection: Selection, tell: (deleted: number) => void, stop: AbortSignal): Promise<Removal> {
  let deleted = 0
  let hasStarted = false
  try {
    const isComplete = await streamDelete(selection, stop, (total) => {
      hasStarted = true
      tell((deleted = total))
    })
    hasStarted = true
    return { deleted, remaining: isComplete ? null : await countSettled(selection) }
  } catch (error) {
    if (!(error instanceof Refused)) throw error
    // The shards delete independently, so even an immediate timeout or lost quorum may leave some keys deleted.
    if (!hasStarted && error.status >= 400 && error.status < 500) throw error
    const done = deleted > 0 ? `at least ${plural(deleted, 'key')} had been deleted` : 'some keys may have been deleted'
    throw new Refused(error.status, error.name, `${done} when the delete ${stop.aborted ? 'was stopped' : 'failed'}: ${error.message}`, 'unknown')
  }
}

/** Counts the keys that a stopped delete has left. Its steps in flight may still be applied, so the count must stop falling. */
async function countSettled(selection: Selection): Promise<number> {
  let before = Infinity
  for (let round = 1; ; round++) {
    const remaining = await wouldRemove(selection)
    if (remaining >= before || round === SETTLE_ROUNDS_MAX) return remaining
    before = remaining
    await new Promise((resume) => setTimeout(resume, SETTLE_MS))
  }
}

/** Returns true if the delete has finished, and false if it was stopped. */
async function streamDelete(selection: Selection, stop: AbortSignal, tell: (deleted: number) => void): Promise<boolean> {
  try {
    const answer = await ask(`/kv?${deleteQuery(selection)}`, { method: 'DELETE', headers: { accept: 'application/x-ndjson' }, signal: stop }, null)
    const pieces = answer.body!.pipeThrough(new TextDecoderStream()).getReader()
    let rest = ''
    for (let piece = await pieces.read(); !piece.done; piece = await pieces.read()) {
      const lines = (rest + piece.value).split('\n')
      rest = lines.pop() ?? ''
      for (const { deleted, end, problem } of lines.map((line) => JSON.parse(line) as Line)) {
        if (problem !== undefined) throw new Refused(problem.status, 'stopped', problem.detail, 'unknown')
        tell(deleted ?? 0)
        if (end) return true
      }
    }
  } catch (error) {
    if (stop.aborted) return false
    if (!(error instanceof TypeError)) throw error // fetch reports network errors as TypeError
  }
  throw new Refused(0, 'unreachable', 'the connection closed', 'unknown')
}
