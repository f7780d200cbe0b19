// The user of this page, who is the same in every tab. One request serves all components.

import { useSyncExternalStore } from 'react'
import { LOGGED_IN, LOGIN_REQUIRED, RECONNECTED, Refused } from '../api/http'
import * as api from '../api/login'
import type { UserDocument } from '../model/documents'
import { ANONYMOUS, continued, identified, type Session, UNKNOWN } from '../model/session'
import { cell } from './cell'
import { dismissNotice } from './Notice'
import { connect, disconnect } from './store'
import { hasUnsaved } from './unsaved'
import { startOver } from './views'

const CHECK_MS = 10_000 // permissions change, and sessions expire
const RETRY_MS = 2000

const session = cell(UNKNOWN)
let visitor = ANONYMOUS // whose keys the address may name
let checks = 0
let timer: number | undefined

/** Returns the user for whom the screens are shown, or null until the user is known. */
export function useUser(): UserDocument | null {
  return useSyncExternalStore(session.subscribe, () => session.get().owner)
}

export function useSession(): Session {
  return useSyncExternalStore(session.subscribe, session.get)
}

/** Whether the login form has replaced the screens. */
export function isLocked(): boolean {
  return session.get().reason !== null
}

export function startSession(): void {
  api.onLoginChange(() => {
    const name = session.get().current?.name ?? ANONYMOUS
    if (name !== ANONYMOUS && name !== api.user()) settle(null) // hide the view at once, even if the node does not respond
    void check()
  })
  window.addEventListener(LOGIN_REQUIRED, () => isDenied(session.get()) || void check())
  window.addEventListener(RECONNECTED, () => void check())
  window.addEventListener('focus', () => void check())
  document.addEventListener('visibilitychange', () => document.hidden || void check())
  connect()
  void check()
}

export async function logIn(name: string, secret: string): Promise<void> {
  settle(await api.login(name, secret))
}

/** Drops the view and forgets the secret before it contacts the node. Throws `Refused` if the node does not confirm. */
export async function logOut(): Promise<void> {
  api.forgetLogin()
  checks += 1
  show({ ...UNKNOWN, reason: 'logged-out', view: session.get().view + 1 })
  try {
    await api.logout()
  } finally {
    void check()
  }
}

export function requestLogin(): void {
  show({ ...session.get(), reason: 'requested' })
}

/** Closes the login form, and continues as the user whom the node already accepts. */
export function leaveLogin(): void {
  if (session.get().reason === 'ended') api.forgetLogin()
  show(continued(session.get()))
}

/** Asks the node who the user is. A failed request never decides this, because it may have been sent before a login. */
async function check(): Promise<void> {
  const number = ++checks
  let user: UserDocument | null = null
  try {
    user = await api.whoami()
  } catch (error) {
    if (!(error instanceof Refused)) throw error
    if (error.status !== 401) return checkIn(RETRY_MS)
  }
  if (number === checks) settle(user)
}

function checkIn(ms: number): void {
  clearTimeout(timer)
  timer = window.setTimeout(() => document.hidden || void check(), ms)
}

function settle(user: UserDocument | null): void {
  checks += 1 // responses that are still in flight are out of date
  const before = session.get()
  const current = JSON.stringify(user) === JSON.stringify(before.current) ? before.current : user
  show(identified(before, current, api.user(), hasUnsaved()))
  if (user === null) clearTimeout(timer) // the node would log every further request as a refusal
  else checkIn(CHECK_MS)
}

function show(next: Session): void {
  const before = session.get()
  // The address outlasts an ended session, so that the same user returns to the same place.
  const name = next.owner?.name ?? (next.reason === 'logged-out' ? ANONYMOUS : visitor)
  const hasLeft = name !== visitor && visitor !== ANONYMOUS
  visitor = name
  if (hasLeft) startOver()
  session.set(hasLeft ? { ...next, view: before.view + 1 } : next) // the navigation's links remember keys too
  if (next.view !== before.view || (next.reason !== null && before.reason === null)) dismissNotice()
  if (isDenied(next)) disconnect()
  else if (isDenied(before)) connect()
  if (next.reason === null && before.reason !== null) window.dispatchEvent(new Event(LOGGED_IN))
}

function isDenied({ current, reason }: Session): boolean {
  return current === null && reason !== null
}
