// A value being edited, either as text or, for binary data, as base64.

import { shownLines, withEndsOf } from './lines'
import { fromBase64, sameBytes, textOf, toBase64, bytesOf } from './bytes'

export type Form = 'text' | 'base64'
export type Draft = {
  form: Form
  content: string
  before?: string // the original text, if it has line endings other than \n
}

export const VALUE_BYTES_MAX = 1024 * 1024
export const KEY_BYTES_MAX = 4096

/** Creates a draft, as text if possible and as base64 otherwise. */
export function draftOf(value: Uint8Array): Draft {
  const text = textOf(value)
  if (text === null || text.includes('\0')) return { form: 'base64', content: toBase64(value) }
  const content = shownLines(text)
  return content === text ? { form: 'text', content } : { form: 'text', content, before: text }
}

/** Returns the draft's bytes, or an error message if the draft is invalid. */
export function bytesOfDraft(draft: Draft): Uint8Array | string {
  if (draft.form === 'text') {
    return bytesOf(draft.before === undefined ? draft.content : withEndsOf(draft.before, draft.content))
  }
  const packed = draft.content.replace(/\s/g, '')
  try {
    return fromBase64(packed)
  } catch {
    return 'Invalid base64. Use letters, digits, + and /, padded with = to a multiple of 4 characters.'
  }
}

/** Converts the draft to `form`. Returns it unchanged if that is not possible. */
export function inForm(draft: Draft, form: Form): Draft {
  const value = bytesOfDraft(draft)
  if (typeof value === 'string' || form === draft.form) return draft
  if (form === 'base64') return { form, content: toBase64(value) }
  const text = draftOf(value)
  return text.form === 'text' ? text : draft
}

export function changed(draft: Draft, value: Uint8Array): boolean {
  const now = bytesOfDraft(draft)
  return typeof now === 'string' || !sameBytes(now, value)
}

/** Returns an error message if the key or value exceeds its size limit, or null. */
export function tooLong(what: 'key' | 'value', bytes: Uint8Array): string | null {
  const most = what === 'key' ? KEY_BYTES_MAX : VALUE_BYTES_MAX
  return bytes.length > most ? `The ${what} is ${bytes.length} bytes long; the limit is ${most} bytes.` : null
}
