// Client for queries of records.

import { bytesOf, percentEncoded } from '../model/bytes'
import { pageOf, type RecordPage, type RecordQuery, requestOf } from '../model/records'
import { ask } from './http'
import { COUNT_TIMEOUT_MS, PAGE_KEYS } from './keys'

export async function page(query: RecordQuery, token: string | null): Promise<RecordPage> {
  const position = token === null ? '' : `&token=${percentEncoded(bytesOf(token))}`
  return pageOf(await (await ask(`/query?${requestOf(query)}&limit=${PAGE_KEYS}${position}`)).text())
}

export async function count(query: RecordQuery): Promise<number> {
  const answer = await ask(`/query/count?${requestOf({ ...query, order: '', columns: '' })}`, { signal: AbortSignal.timeout(COUNT_TIMEOUT_MS) })
  return ((await answer.json()) as { count: number }).count
}
