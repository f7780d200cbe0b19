// The user of this page, for screens that offer only what the node would accept.

import { whoami } from '../api/login'
import type { UserDocument } from '../model/documents'
import { useReport } from './report'

/** Returns null until the user is known. */
export function useUser(): UserDocument | null {
  return useReport(whoami).value
}
