// Decides whose screen a tab shows as logins start and end.
//
// Invariant: a view is visible only to the user it was loaded for, and a view with unsaved text is dropped only on request.

import type { UserDocument } from './documents'

export const ANONYMOUS = 'anybody' // as in shardkv/access/table.py

/** Why the login form is shown. */
export type Reason = 'required' | 'ended' | 'logged-out' | 'replaced' | 'requested'

export type Session = {
  /** The user for whom the view was loaded, or null if it has loaded nothing. */
  owner: UserDocument | null
  /** The user whom the node takes this browser for, or null if there is none or the node has not said so yet. */
  current: UserDocument | null
  /** While there is a reason, the login form is shown and the view is hidden. */
  reason: Reason | null
  /** Changes when the view must be dropped, together with everything that it has loaded. */
  view: number
}

export const UNKNOWN: Session = { owner: null, current: null, reason: null, view: 0 }

/**
 * Returns the session once the node has said who the user is.
 *
 * `loginName` is the user for whom the browser holds a secret. If the node names another one, that session has ended.
 */
export function identified(before: Session, current: UserDocument | null, loginName: string | null, hasUnsaved: boolean): Session {
  const reason = reasonFor(before, current, loginName)
  const { owner } = before
  // What an anonymous user has loaded is no secret to a user who logs in.
  const mayInherit = current !== null && (owner === null || [ANONYMOUS, current.name].includes(owner.name))
  if (mayInherit) return { ...before, owner: current, current, reason }
  if (owner === null) return { ...before, current, reason }
  if (hasUnsaved) return { ...before, current, reason: reason ?? (loginName === null ? 'logged-out' : 'replaced') }
  return { owner: current, current, reason, view: before.view + 1 }
}

function reasonFor(before: Session, current: UserDocument | null, loginName: string | null): Reason | null {
  if (loginName !== null) return current?.name === loginName ? null : 'ended'
  if (current !== null) return before.reason === 'requested' ? 'requested' : null
  return before.reason === 'logged-out' || (before.owner !== null && before.owner.name !== ANONYMOUS) ? 'logged-out' : 'required'
}

/** Returns the user whose view is hidden from the current one, which happens only to keep unsaved text. */
export function absentOwner({ owner, current }: Session): string | null {
  return owner !== null && owner.name !== current?.name ? owner.name : null
}

/** Returns the session after the user has left the login form, or has agreed to drop the view. */
export function continued(before: Session): Session {
  return { ...before, owner: before.current, reason: null, view: before.view + (absentOwner(before) === null ? 0 : 1) }
}
