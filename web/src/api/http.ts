// HTTP requests to the node that served the page, and their errors.

import type { ProblemDocument } from '../model/documents'

export type Sure = 'not-done' | 'unknown'

/** A rejected or failed request. `sure` tells whether it certainly had no effect or its outcome is unknown. */
export class Refused extends Error {
  constructor(
    readonly status: number,
    override readonly name: string,
    detail: string,
    readonly sure: Sure,
  ) {
    super(detail)
  }

  /** Whether the same request may succeed later: once the node responds, a leader is elected or the user has logged in. */
  get isTransient(): boolean {
    return this.name === 'unreachable' || [401, 408, 429].includes(this.status) || this.status >= 500
  }
}

const TIMEOUT_MS = 70_000
export const PAGE_SECRET = 'shardkv.page'
export const LOGIN_REQUIRED = 'shardkv-login-required' // name of an event dispatched on `window`

/** Returns the CSRF header, which cross-origin pages cannot send (see shardkv/http/browser_origin.py). */
export function own(): Record<string, string> {
  return { 'shardkv-page': sessionStorage.getItem(PAGE_SECRET) ?? '1' }
}

export async function ask(path: string, init: RequestInit = {}): Promise<Response> {
  let answer: Response
  const writes = !['GET', 'HEAD'].includes(init.method ?? 'GET')
  try {
    answer = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS), ...init, headers: { ...init.headers, ...own() } })
  } catch {
    throw new Refused(
      0,
      'unreachable',
      writes
        ? 'The node did not respond. Check whether the change was applied before you repeat it.'
        : 'The node did not respond.',
      writes ? 'unknown' : 'not-done',
    )
  }
  if (answer.ok) return answer
  const refused = await refusal(answer)
  if (refused.name === 'login-required') window.dispatchEvent(new Event(LOGIN_REQUIRED))
  throw refused
}

async function refusal(answer: Response): Promise<Refused> {
  // After a 504 (see docs/http.md) or an internal error, the request may still have been applied.
  const sure = answer.status === 504 || answer.status === 500 ? 'unknown' : 'not-done'
  try {
    const problem = (await answer.json()) as ProblemDocument
    return new Refused(answer.status, problem.type.replace('/problems/', ''), problem.detail, sure)
  } catch {
    return new Refused(answer.status, 'refused', `The node returned HTTP ${answer.status}.`, sure)
  }
}
