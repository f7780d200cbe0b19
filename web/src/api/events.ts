// The one reader of server-sent events. EventSource cannot send the CSRF header, report an error or notice silence.

import { createParser } from 'eventsource-parser'
import { ask, LOGGED_IN, Refused } from './http'

export const RETRY_MS_MAX = 2000
const RETRY_MS = [500, 1000, 1000, RETRY_MS_MAX]
const DENIED_MS = 30_000 // the node logs every denial, and only a login or new permissions can help

export type Reader = {
  /** A hung node keeps its connections open but sends nothing, so a longer silence counts as a failure. */
  silentMs: number
  event: (name: string, document: unknown) => void
  failed?: (why: string) => void
}

/** Reads a stream until `stop` aborts, and reconnects after every failure. Each connection starts from the beginning. */
export async function follow(path: string, reader: Reader, stop: AbortSignal): Promise<void> {
  let tries = 0
  const event: Reader['event'] = (name, document) => {
    if (name !== 'problem') tries = 0
    reader.event(name, document)
  }
  while (!stop.aborted) {
    const { why, isDenied } = await readOnce(path, { ...reader, event }, stop)
    if (stop.aborted) return
    reader.failed?.(why)
    await pause(isDenied ? DENIED_MS : (RETRY_MS[tries++] ?? RETRY_MS_MAX))
  }
}

async function readOnce(path: string, { silentMs, event }: Reader, stop: AbortSignal): Promise<{ why: string; isDenied?: boolean }> {
  const connection = new AbortController()
  let timer = setTimeout(() => connection.abort(), silentMs)
  const parser = createParser({ onEvent: (message) => event(message.event ?? 'message', JSON.parse(message.data)) })
  try {
    // Without `no-store`, the browser's cache makes a request wait for an open one with the same URL.
    const answer = await ask(path, { cache: 'no-store', signal: AbortSignal.any([stop, connection.signal]) }, null)
    const pieces = answer.body!.pipeThrough(new TextDecoderStream()).getReader()
    for (let piece = await pieces.read(); !piece.done && !stop.aborted; piece = await pieces.read()) {
      clearTimeout(timer)
      timer = setTimeout(() => connection.abort(), silentMs)
      parser.feed(piece.value)
    }
    return { why: 'The event stream was closed.' }
  } catch (error) {
    if (connection.signal.aborted) return { why: 'The node stopped sending events.' }
    if (!(error instanceof Refused) || error.status === 0) return { why: 'The connection failed.' }
    return { why: `The node returned an error: ${error.message}.`, isDenied: [401, 403].includes(error.status) }
  } finally {
    clearTimeout(timer)
    connection.abort()
  }
}

/** Waits for `ms`, or until a user logs in. */
function pause(ms: number): Promise<void> {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer)
      window.removeEventListener(LOGGED_IN, end)
      resolve()
    }
    const timer = setTimeout(end, ms)
    window.addEventListener(LOGGED_IN, end)
  })
}
