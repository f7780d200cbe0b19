// Client for queries of records.

import { pageOf, type RecordPage, type RecordQuery, requestOf } from '../model/records'
import { askCount, askPage } from './keys'

export async function page(query: RecordQuery, token: string | null, signal: AbortSignal): Promise<RecordPage> {
  return pageOf(await (await askPage(`/query?${requestOf(query)}`, token, signal)).text())
}

export function count(query: RecordQuery, signal: AbortSignal): Promise<number> {
  return askCount(`/query/count?${requestOf({ ...query, order: '', columns: '' })}`, signal)
}
