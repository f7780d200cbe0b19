// Operator actions and their previews. The node checks both with the code that `shardkv ctl` uses.

import type { Action, Preview, PreviewDocument } from '../model/actions'
import { ask, Refused } from './http'

function bodyOf(action: Action): object {
  switch (action.kind) {
    case 'join':
      return { groups: { [action.gid]: action.nodes }, few_copies: action.allowsFew }
    case 'leave':
      return { gids: [action.gid] }
    case 'move':
      return { shard: action.shard, gid: action.gid }
    case 'transfer':
      return { gid: action.gid, node: action.node }
  }
}

function post({ kind }: Action, body: object): RequestInit {
  return { method: 'POST', headers: { 'content-type': 'application/json', 'shardkv-confirm': kind }, body: JSON.stringify(body) }
}

/** Returns what the action would do, or why the node would reject it. Throws `Refused` if the node cannot tell. */
export async function preview(action: Action, signal: AbortSignal): Promise<Preview> {
  try {
    const answer = await ask(`/cluster/${action.kind}?dry_run=true`, { ...post(action, bodyOf(action)), signal })
    return (await answer.json()) as PreviewDocument
  } catch (error) {
    if (!(error instanceof Refused)) throw error
    if (error.name === 'unreachable') throw new Refused(0, error.name, 'The node did not respond.', 'not-done') // a dry run is a read
    if (error.isTransient) throw error
    return { refusal: error.message }
  }
}

/** Sends an action. A change of the configuration fails if another one was applied after the preview. */
export async function act(action: Action, { expect }: PreviewDocument): Promise<void> {
  await ask(`/cluster/${action.kind}`, post(action, { ...bodyOf(action), expect }))
}
