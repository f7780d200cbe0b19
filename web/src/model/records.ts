// Queries for records, and the table that shows their results.

import { bytesOf, escaped, percentEncoded, unescaped } from './bytes'
import { keyParameter, parametersOf } from './places'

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

/** Returns the query in the address of the Keys view, or null if the view lists keys. */
export function queryOf(parameters: URLSearchParams): RecordQuery | null {
  if (!parameters.has('records')) return null
  const text = (name: string) => parameters.get(name) ?? ''
  return { prefix: keyParameter(parameters, 'records'), where: parameters.getAll('where'), order: text('order'), columns: text('columns') }
}

export function queryParameters(query: RecordQuery): URLSearchParams {
  return new URLSearchParams([['records', query.prefix], ...clausesOf(query)])
}

/** Returns the query string for `GET /query`, without the paging parameters. */
export function requestOf(query: RecordQuery): string {
  const clauses = [...clausesOf(query)].map(([name, text]) => `&${name}=${percentEncoded(bytesOf(text))}`)
  return `prefix=${percentEncoded(unescaped(query.prefix))}${clauses.join('')}`
}

function clausesOf({ where, order, columns }: RecordQuery): URLSearchParams {
  return parametersOf({ where, order: order.trim(), columns: columns.trim() })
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
