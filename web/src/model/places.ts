// The page's address. Its fragment holds the view, the open key and the view's parameters: `#/keys/KEY?prefix=a/&page=2`.

import { bytesOf, complaint, escaped, percentEncoded } from './bytes'

export const VIEWS = { overview: 'Overview', shards: 'Shards', keys: 'Keys', usage: 'Usage', events: 'Events' } as const
export type ViewName = keyof typeof VIEWS

/** The content of the panel next to the key list. */
export type Open = { kind: 'nothing' } | { kind: 'new' } | { kind: 'key'; key: Uint8Array }

/** Each view defines its own parameters. Keys and prefixes in them are escaped text, as the user types them. */
export type Place = { view: ViewName; open: Open; parameters: URLSearchParams }

const NOTHING: Open = { kind: 'nothing' }
const NEW = 'new'

export function viewOf(fragment: string): ViewName {
  const name = fragment.replace(/^#\/?/, '').split(/[/?]/)[0] ?? ''
  return Object.hasOwn(VIEWS, name) ? (name as ViewName) : 'overview'
}

export function placeOf(fragment: string): Place {
  const view = viewOf(fragment)
  const [, path = '', query = ''] = /^#?\/?[^/?]*\/?([^?]*)\??(.*)$/s.exec(fragment) ?? []
  const parameters = new URLSearchParams(query)
  const open: Open = path !== '' ? { kind: 'key', key: percentDecoded(path) } : parameters.has(NEW) ? { kind: 'new' } : NOTHING
  parameters.delete(NEW)
  return { view, open: view === 'keys' ? open : NOTHING, parameters }
}

export function fragmentOf({ view, open, parameters }: Place): string {
  const path = (view === 'overview' ? '' : view) + (open.kind === 'key' ? `/${percentEncoded(open.key)}` : '')
  const query = [open.kind === 'new' ? NEW : '', parameters.toString().replaceAll('%2F', '/')].filter(Boolean).join('&')
  return query === '' ? `#/${path}` : `#/${path}?${query}`
}

export function hrefOf(view: ViewName, { open = NOTHING, parameters = new URLSearchParams() }: Partial<Place> = {}): string {
  return fragmentOf({ view, open, parameters })
}

/** Returns whether both places show the same editor, so that moving between them loses no text. */
export function hasSamePanel(one: Place, other: Place): boolean {
  return hrefOf(one.view, { open: one.open }) === hrefOf(other.view, { open: other.open })
}

/** Builds parameters from the fields that are not empty. A list repeats its name. */
export function parametersOf(fields: Record<string, string | readonly string[]>): URLSearchParams {
  const pairs = Object.entries(fields).flatMap(([name, texts]) => [texts].flat().map((text) => [name, text]))
  return new URLSearchParams(pairs.filter(([, text]) => text !== ''))
}

/** Returns a parameter as valid escaped text. One with an invalid escape sequence is taken literally. */
export function keyParameter(parameters: URLSearchParams, name: string): string {
  const text = parameters.get(name) ?? ''
  return complaint(text) === null ? text : escaped(bytesOf(text))
}

/** Decodes percent-encoded bytes. Other characters are encoded as UTF-8. */
function percentDecoded(text: string): Uint8Array {
  const pieces = text.split(/(%[0-9a-fA-F]{2})/)
  return Uint8Array.from(pieces.flatMap((piece, at) => (at % 2 === 1 ? [parseInt(piece.slice(1), 16)] : [...bytesOf(piece)])))
}
