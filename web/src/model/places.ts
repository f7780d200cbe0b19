// Routing by URL fragment. The fragment selects the view and, in the Keys view, the open key and the query for records.

import { bytesOf, complaint, escaped, percentEncoded } from './bytes'
import { parametersOf, type RecordQuery } from './records'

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
const RECORDS = '?records='

export function openOf(whole: string): Open {
  const fragment = whole.split(RECORDS)[0] ?? ''
  if (fragment === NEW) return { kind: 'new' }
  const key = fragment.startsWith(KEY) ? percentDecoded(fragment.slice(KEY.length)) : new Uint8Array()
  return key.length > 0 ? { kind: 'key', key } : { kind: 'nothing' }
}

/** Returns the part of a fragment that holds the query for records, or '' if the view lists keys. */
export function queryPartOf(fragment: string): string {
  return fragment.includes(RECORDS) ? fragment.slice(fragment.indexOf(RECORDS)) : ''
}

export function queryOf(fragment: string): RecordQuery | null {
  if (!fragment.includes(RECORDS)) return null
  const given = new URLSearchParams(queryPartOf(fragment))
  const text = (name: string) => given.get(name) ?? ''
  const prefix = complaint(text('records')) === null ? text('records') : escaped(bytesOf(text('records')))
  return { prefix, where: given.getAll('where'), order: text('order'), columns: text('columns') }
}

export function fragmentOf(open: Open, query: RecordQuery | null = null): string {
  const start = open.kind === 'key' ? KEY + percentEncoded(open.key) : open.kind === 'new' ? NEW : hrefOf('keys')
  return query === null ? start : start + RECORDS + percentEncoded(bytesOf(query.prefix)) + parametersOf(query)
}

/** Decodes percent-encoded bytes. Other characters are encoded as UTF-8. */
function percentDecoded(text: string): Uint8Array {
  const encoder = new TextEncoder()
  const pieces = text.split(/(%[0-9a-fA-F]{2})/)
  return Uint8Array.from(pieces.flatMap((piece, at) => (at % 2 === 1 ? [parseInt(piece.slice(1), 16)] : [...encoder.encode(piece)])))
}
