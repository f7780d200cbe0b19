// Conversions between bytes and displayed text. Valid UTF-8 is shown as text, and other bytes as \xNN. Input uses the
// same escapes, so every key can be both displayed and typed.

const strict = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true })
const encoder = new TextEncoder()

/** Decodes UTF-8. Returns null if the bytes are not valid UTF-8. */
export function textOf(bytes: Uint8Array): string | null {
  try {
    return strict.decode(bytes)
  } catch {
    return null
  }
}

export function bytesOf(text: string): Uint8Array {
  return encoder.encode(text)
}

const hex = (byte: number) => byte.toString(16).padStart(2, '0')

/** Control, zero-width and bidirectional formatting characters, which are always escaped. */
const HIDDEN = /[\u0000-\u001f\u007f-\u009f\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff\ufffe\uffff]/

/** Formats bytes for display, with `\xNN` for non-text bytes and `\\` for a backslash. */
export function escaped(bytes: Uint8Array): string {
  let out = ''
  for (let at = 0; at < bytes.length; ) {
    const length = utf8Length(bytes, at)
    const piece = bytes.subarray(at, at + Math.max(1, length))
    const character = length > 0 ? textOf(piece) : null
    if (character === null || HIDDEN.test(character)) {
      out += Array.from(piece, (byte) => `\\x${hex(byte)}`).join('')
    } else {
      out += character === '\\' ? '\\\\' : character
    }
    at += piece.length
  }
  return out
}

/** Returns the length of the UTF-8 sequence that starts at `at`, or 0 if it is invalid. */
function utf8Length(bytes: Uint8Array, at: number): number {
  const first = bytes[at] ?? 0
  const length = first < 0x80 ? 1 : first < 0xc2 ? 0 : first < 0xe0 ? 2 : first < 0xf0 ? 3 : first < 0xf5 ? 4 : 0
  return length > 0 && textOf(bytes.subarray(at, at + length)) !== null ? length : 0
}

export class BadEscape extends Error {}

/** Parses the output of `escaped`. Throws `BadEscape` for an invalid escape sequence. */
export function unescaped(text: string): Uint8Array {
  const pieces: number[] = []
  for (let at = 0; at < text.length; ) {
    const next = text.indexOf('\\', at)
    const plain = text.slice(at, next < 0 ? undefined : next)
    for (const byte of bytesOf(plain)) pieces.push(byte)
    if (next < 0) break
    const found = /^\\(?:x([0-9a-fA-F]{2})|\\)/.exec(text.slice(next, next + 4))
    if (found === null) throw new BadEscape('Invalid escape sequence. Use \\\\ for a backslash, or \\xNN with two hexadecimal digits for a byte.')
    pieces.push(found[1] === undefined ? 0x5c : parseInt(found[1], 16))
    at = next + found[0].length
  }
  return Uint8Array.from(pieces)
}

/** Returns an error message if the text has an invalid escape sequence, or null. */
export function complaint(text: string): string | null {
  try {
    unescaped(text)
    return null
  } catch (error) {
    if (!(error instanceof BadEscape)) throw error
    return error.message
  }
}

/** Percent-encodes everything except letters, digits and `-._~`, for use in a path or query. */
export function percentEncoded(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) =>
    /[A-Za-z0-9\-._~]/.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : `%${hex(byte).toUpperCase()}`,
  ).join('')
}

/**
 * Encodes a key as one URL path segment.
 *
 * Returns null for the keys `.` and `..`, because browsers remove these segments even when written with %2E.
 */
export function keyPath(key: Uint8Array): string | null {
  const path = percentEncoded(key)
  return path === '.' || path === '..' ? null : path
}

export function fromBase64(text: string): Uint8Array {
  const binary = atob(text) // it skips white space
  const bytes = new Uint8Array(binary.length)
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at)
  return bytes
}

export function toBase64(bytes: Uint8Array): string {
  let binary = ''
  for (let at = 0; at < bytes.length; at += 0x8000) {
    binary += String.fromCharCode(...bytes.subarray(at, at + 0x8000))
  }
  return btoa(binary)
}

export type HexLine = { offset: string; hex: string; text: string }

/** Returns a hex dump of the first `most` bytes, with 16 bytes per line. */
export function hexLines(bytes: Uint8Array, most: number): HexLine[] {
  const lines: HexLine[] = []
  for (let at = 0; at < Math.min(bytes.length, most); at += 16) {
    const part = bytes.subarray(at, Math.min(at + 16, most))
    lines.push({
      offset: at.toString(16).padStart(8, '0'),
      hex: Array.from(part, hex).join(' '),
      text: Array.from(part, (byte) => (byte >= 0x20 && byte < 0x7f ? String.fromCharCode(byte) : '·')).join(''),
    })
  }
  return lines
}

export function sameBytes(a: Uint8Array, b: Uint8Array): boolean {
  return a.length === b.length && a.every((byte, at) => byte === b[at])
}
