// Recent throughput and latency samples, which the nodes retain for a few minutes.

import type { PastDocument } from '../model/documents'
import { ask, Refused } from './http'

/** Returns the samples, or null if they are unavailable. In that case the charts start at page load. */
export async function past(): Promise<PastDocument | null> {
  try {
    return (await (await ask('/cluster/past')).json()) as PastDocument
  } catch (error) {
    if (error instanceof Refused) return null
    throw error
  }
}
