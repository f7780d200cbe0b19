// Login and logout. The session cookie alone grants access only to cluster status. Keys also require a second secret,
// which all tabs share through local storage. Unlike a cookie, local storage is private to the node's port.

import type { UserDocument } from '../model/documents'
import { ask, PAGE_SECRET } from './http'

const NAME = 'shardkv.user'

/** Returns the name of the user who logged in from this browser, or null. The session may have ended since. */
export function user(): string | null {
  return localStorage.getItem(NAME)
}

/** Returns the permissions of this browser's user, who is anonymous before a login. */
export async function whoami(): Promise<UserDocument> {
  return (await (await ask('/whoami')).json()) as UserDocument
}

/** Starts a session, which replaces the browser's previous one. Throws `Refused` on failure. */
export async function login(name: string, secret: string): Promise<UserDocument> {
  const answer = await ask('/login', {
    method: 'POST',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ name, secret }),
  })
  const { page, ...loggedIn } = (await answer.json()) as UserDocument & { page: string }
  localStorage.setItem(NAME, loggedIn.name)
  localStorage.setItem(PAGE_SECRET, page)
  return loggedIn
}

/** Makes keys inaccessible to every tab, without the node's help. */
export function forgetLogin(): void {
  localStorage.removeItem(NAME)
  localStorage.removeItem(PAGE_SECRET)
}

/** Ends the session on the node, and deletes its cookie. Throws `Refused` on failure. */
export async function logout(): Promise<void> {
  await ask('/logout', { method: 'POST' })
}

/** Calls `changed` when another tab logs in or out. */
export function onLoginChange(changed: () => void): void {
  window.addEventListener('storage', ({ key }) => (key === PAGE_SECRET || key === null) && changed())
}
