// A value being edited, either as text or, for binary data, as base64.
//
// A draft and its bytes correspond exactly, so bytes that the user does not edit are saved unchanged. That takes care,
// because a textarea turns every line ending into \n. If all endings of a value are \r\n, its draft has the form `crlf`.
// In any other text, a carriage return is shown as the symbol ␍, and a text that contains this symbol is edited as base64.

import { bytesOf, fromBase64, sameBytes, textOf, toBase64 } from './bytes'

export type Form = 'text' | 'crlf' | 'base64'
export type Draft = { form: Form; content: string }

export const VALUE_BYTES_MAX = 1024 * 1024
export const KEY_BYTES_MAX = 4096
export const CR = '␍'
export const EMPTY_DRAFT: Draft = { form: 'text', content: '' }

const BASE64_LINE = /.{1,76}/g // browsers lay out one long line slowly

export function draftOf(value: Uint8Array): Draft {
  const text = textOf(value)
  if (text === null || text.includes('\0') || text.includes(CR)) return base64Draft(value)
  const isCrlf = text.includes('\r\n') && !/\r(?!\n)|(?<!\r)\n/.test(text)
  return isCrlf ? { form: 'crlf', content: text.replaceAll('\r\n', '\n') } : { form: 'text', content: text.replaceAll('\r', CR) }
}

function base64Draft(value: Uint8Array): Draft {
  return { form: 'base64', content: toBase64(value).match(BASE64_LINE)?.join('\n') ?? '' }
}

/** Returns the draft's bytes, or an error message if the draft is invalid or too long. */
export function bytesOfDraft({ form, content }: Draft): Uint8Array | string {
  let value: Uint8Array
  try {
    value = form === 'base64' ? fromBase64(content) : bytesOf((form === 'crlf' ? content.replaceAll('\n', '\r\n') : content).replaceAll(CR, '\r'))
  } catch (error) {
    if (!(error instanceof DOMException)) throw error
    return 'Invalid base64. Use letters, digits, + and /, padded with = to a multiple of 4 characters.'
  }
  return tooLong('value', value) ?? value
}

/** Returns a draft of the same bytes, as base64 or as text. Returns the draft itself if that is not possible. */
export function converted(draft: Draft, to: 'text' | 'base64'): Draft {
  const value = bytesOfDraft(draft)
  if (typeof value === 'string') return draft
  return to === 'base64' ? base64Draft(value) : draftOf(value)
}

/** Returns whether the result of `bytesOfDraft` is this value. */
export function holds(drafted: Uint8Array | string, value: Uint8Array): boolean {
  return typeof drafted !== 'string' && sameBytes(drafted, value)
}

/** Returns the parser's complaint if an edit has turned a JSON object or array into something that is not JSON. */
export function brokenJson(before: Uint8Array, after: Uint8Array): string | null {
  const old = textOf(before) ?? ''
  return /^\s*[{[]/.test(old) && jsonError(old) === null ? jsonError(textOf(after) ?? '') : null
}

function jsonError(text: string): string | null {
  try {
    JSON.parse(text)
    return null
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error
    return error.message
  }
}

/** Returns an error message if the key or value exceeds its size limit, or null. */
export function tooLong(what: 'key' | 'value', bytes: Uint8Array): string | null {
  const most = what === 'key' ? KEY_BYTES_MAX : VALUE_BYTES_MAX
  return bytes.length > most ? `The ${what} is ${bytes.length} bytes long; the limit is ${most} bytes.` : null
}
