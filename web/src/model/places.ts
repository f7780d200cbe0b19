// Routing by URL fragment. The fragment selects the view and, in the Keys view, the open key.

import { percentEncoded } from './bytes'

export const VIEWS = { overview: 'Overview', shards: 'Shards', keys: 'Keys', usage: 'Usage', events: 'Events' } as const
export type ViewName = keyof typeof VIEWS

/** The content of the panel next to the key list. */
export type Open = { kind: 'nothing' } | { kind: 'new' } | { kind: 'key'; key: Uint8Array }

export function viewOf(fragment: string): ViewName {
  const name = fragment.replace(/^#\/?/, '').split(/[/?]/)[0] ?? ''
  return name in VIEWS ? (name as ViewName) : 'overview'
}

export const hrefOf = (name: ViewName) => (name === 'overview' ? '#/' : `#/${name}`)

const KEY = '#/keys/'
const NEW = '#/keys?new'

export function openOf(fragment: string): Open {
  if (fragment === NEW) return { kind: 'new' }
  const key = fragment.startsWith(KEY) ? percentDecoded(fragment.slice(KEY.length)) : new Uint8Array()
  return key.length > 0 ? { kind: 'key', key } : { kind: 'nothing' }
}

export function fragmentOf(open: Open): string {
  return open.kind === 'key' ? KEY + percentEncoded(open.key) : open.kind === 'new' ? NEW : hrefOf('keys')
}

/** Decodes percent-encoded bytes. Other characters are encoded as UTF-8. */
function percentDecoded(text: string): Uint8Array {
  const encoder = new TextEncoder()
  const pieces = text.split(/(%[0-9a-fA-F]{2})/)
  return Uint8Array.from(pieces.flatMap((piece, at) => (at % 2 === 1 ? [parseInt(piece.slice(1), 16)] : [...encoder.encode(piece)])))
}
