// Logging in at the node of this page. A second secret stays in this tab: the cookie alone shows the cluster only.

import type { UserDocument } from '../model/documents'
import { ask, PAGE_SECRET } from './http'

const KEPT = 'shardkv.user'

/** Who has logged in in this tab; null: nobody. */
export function user(): string | null {
  return sessionStorage.getItem(KEPT)
}

/** Returns the permissions of this tab's user, who is anonymous before a login. */
export async function whoami(): Promise<UserDocument> {
  return (await (await ask('/whoami')).json()) as UserDocument
}

/** Log in, and begin the page anew. Raises Refused. */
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
