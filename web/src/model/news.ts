// Incremental parser for the server-sent events of `/watch`. EventSource cannot be used because it cannot send the CSRF
// header.

import { bytesOf, fromBase64 } from './bytes'

/** A changed key, or null when the watch has just started and earlier changes may have been missed. */
export type News = Uint8Array | null

type Row = { key?: string; key_base64?: string }

/** Parses chunks of the stream into change events. */
export class NewsReader {
  private rest = ''

  take(piece: string): News[] {
    const blocks = (this.rest + piece).split('\n\n')
    this.rest = blocks.pop() ?? ''
    return blocks.flatMap((block) => {
      const kind = /^event: (.*)$/m.exec(block)?.[1]
      const data = /^data: (.*)$/m.exec(block)?.[1]
      if (kind === 'ready') return [null]
      if (kind !== 'change' || data === undefined) return []
      const row = JSON.parse(data) as Row
      return [row.key_base64 === undefined ? bytesOf(row.key ?? '') : fromBase64(row.key_base64)]
    })
  }
}

/** The most recent batch of changed keys. */
export type Heard = { keys: ReadonlySet<string>; number: number }
