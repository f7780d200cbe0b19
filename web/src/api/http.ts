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

// Names of events that are dispatched on `window`.
export const LOGIN_REQUIRED = 'shardkv-login-required' // the node has rejected a request as unauthenticated
export const LOGGED_IN = 'shardkv-logged-in' // the login form has closed
export const RECONNECTED = 'shardkv-reconnected' // the node responds again after a failure

/** Returns the CSRF header, which cross-origin pages cannot send (see shardkv/http/browser_origin.py). */
function own(): Record<string, string> {
  return { 'shardkv-page': localStorage.getItem(PAGE_SECRET) ?? '1' }
}

/**
 * Sends a request, and throws `Refused` unless it succeeds. So do the methods that read the response's whole body.
 *
 * The timeout includes the body, and applies in addition to the caller's signal. With null, there is none.
 */
export async function ask(path: string, init: RequestInit = {}, timeoutMs: number | null = TIMEOUT_MS): Promise<Response> {
  const writes = !['GET', 'HEAD'].includes(init.method ?? 'GET')
  const unreachable = (what: string) => (): never => {
    if (!writes) throw new Refused(0, 'unreachable', what, 'not-done')
    throw new Refused(0, 'unreachable', `${what} Check whether the change was applied before you repeat it.`, 'unknown')
  }
  const signals = [init.signal ?? null, timeoutMs === null ? null : AbortSignal.timeout(timeoutMs)].filter((signal) => signal !== null)
  const request = { ...init, signal: AbortSignal.any(signals), headers: { ...init.headers, ...own() } }
  const answer = await fetch(path, request).catch(unreachable('The node did not respond.'))
  if (!answer.ok) {
    const refused = await refusal(answer)
    if (refused.name === 'login-required' && path !== '/whoami') window.dispatchEvent(new Event(LOGIN_REQUIRED))
    throw refused
  }
  for (const method of ['json', 'text', 'arrayBuffer', 'blob'] as const) {
    const read = answer[method].bind(answer)
    answer[method] = () => read().catch(unreachable('The connection closed in the middle of the response.'))
  }
  return answer
}

/** Parts of the node's messages that the page says itself, or that advise a program. */
const REDUNDANT = /^nothing was done: |; resume the listing after the last key received$/

async function refusal(answer: Response): Promise<Refused> {
  // After a 504 (see docs/http.md) or an internal error, the request may still have been applied.
  const sure = answer.status === 504 || answer.status === 500 ? 'unknown' : 'not-done'
  try {
    const problem = (await answer.json()) as ProblemDocument
    const name = problem.type.replace('/problems/', '')
    // The node's own text explains how to log in on the command line.
    return new Refused(answer.status, name, name === 'login-required' ? 'the node required a login.' : problem.detail.replace(REDUNDANT, ''), sure)
  } catch {
    return new Refused(answer.status, 'refused', `The node returned HTTP ${answer.status}.`, sure)
  }
}
