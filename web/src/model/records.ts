// Queries for records, and the table that shows their results.

import { bytesOf, escaped, percentEncoded, unescaped } from './bytes'

/** A query as the user types it. The prefix is escaped, and the columns are separated by commas. */
export type RecordQuery = { prefix: string; where: readonly string[]; order: string; columns: string }

/** `isText` tells the text `36` or `null` from the JSON value with that spelling. */
export type Cell = { shown: string; isText: boolean }
export type RecordRow = { key?: string; key_base64?: string; record: Record<string, unknown> | null }
export type RecordPage = { columns: string[]; missing_columns: string[]; records: RecordRow[]; token: string | null }

const CELL_CHARACTERS_MAX = 200

export function everyRecord(prefix: string): RecordQuery {
  return { prefix, where: [], order: '', columns: '' }
}

/** Returns the parameters that follow the prefix, both in the page's address and in `GET /query`. Empty ones are omitted. */
export function parametersOf({ where, order, columns }: RecordQuery): string {
  const pairs = [...where.map((condition) => ['where', condition]), ['order', order.trim()], ['columns', columns.trim()]]
  return pairs.map(([name, text]) => (text ? `&${name}=${percentEncoded(bytesOf(text))}` : '')).join('')
}

/** Returns the query string for `GET /query`, without the paging parameters. */
export function requestOf(query: RecordQuery): string {
  return `prefix=${percentEncoded(unescaped(query.prefix))}${parametersOf(query)}`
}

/** The access to the source of JSON numbers, which the `ES2023` library does not declare. */
const Exact = JSON as unknown as {
  parse(text: string, reviver: (name: string, value: unknown, context: { source: string }) => unknown): unknown
  rawJSON(source: string): unknown
}

/** Parses a response. Its numbers keep their digits, although a JavaScript number holds only 53 bits. */
export function pageOf(text: string): RecordPage {
  return Exact.parse(text, (_, value, { source }) => (typeof value === 'number' ? Exact.rawJSON(source) : value)) as RecordPage
}

/** Returns a cell of a record, or null if the record lacks the field. Invisible characters are escaped. */
export function cellOf({ record }: RecordRow, column: string): Cell | null {
  if (record === null || !Object.hasOwn(record, column)) return null
  const value = record[column]
  const isText = typeof value === 'string'
  const text = isText ? value : JSON.stringify(value)
  const head = Array.from(text.slice(0, 2 * CELL_CHARACTERS_MAX)).slice(0, CELL_CHARACTERS_MAX).join('')
  return { shown: escaped(bytesOf(head)) + (head.length < text.length ? '…' : ''), isText }
}
