// Login and logout. Besides the session cookie, each tab stores a second secret. The cookie alone grants access only to
// cluster status, not to keys.

import type { UserDocument } from '../model/documents'
import { ask, PAGE_SECRET } from './http'

const KEPT = 'shardkv.user'

/** Returns the name of the user who logged in from this tab, or null. */
export function user(): string | null {
  return sessionStorage.getItem(KEPT)
}

/** Returns the permissions of this tab's user, who is anonymous before a login. */
export async function whoami(): Promise<UserDocument> {
  return (await (await ask('/whoami')).json()) as UserDocument
}

/** Logs in and reloads the page. Throws `Refused` on failure. */
export async function login(name: string, secret: string): Promise<void> {
  const answer = await ask('/login', {
    method: 'POST',
    headers: { 'content-type': 'application/json' },
    body: JSON.stringify({ name, secret }),
  })
  const said = (await answer.json()) as { page: string }
  sessionStorage.setItem(PAGE_SECRET, said.page)
  sessionStorage.setItem(KEPT, name)
  location.reload()
}

export async function logout(): Promise<void> {
  await ask('/logout', { method: 'POST' })
  sessionStorage.clear()
  location.reload()
}
