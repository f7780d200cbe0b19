// Follows the cluster's snapshots and events. One tab reads the stream, and relays its messages to the others.

import type { ClusterDocument, EventDocument } from '../model/documents'
import type { Message } from '../model/state'
import { follow, type Reader, RETRY_MS_MAX } from './events'
import { takeOver, whileInUse } from './tabs'

const NAME = 'shardkv.events'
const SILENT_MS = 5000
/** The tab that reads the stream relays a snapshot or a failure sooner than this, unless it has crashed or is frozen. */
const ABANDONED_MS = SILENT_MS + RETRY_MS_MAX + 1000

/** Calls `tell` with each message until `signal` aborts. */
export function watchCluster(tell: (message: Message) => void, signal: AbortSignal): void {
  whileInUse((stop) => share(tell, stop), signal, () => tell({ kind: 'resting' }))
}

/** A tab starts by taking the stream over, because only a new stream repeats the earlier events. */
function share(tell: (message: Message) => void, signal: AbortSignal): void {
  const tabs = new BroadcastChannel(NAME)
  let timer: number | undefined
  const heard = (message: Message) => {
    expectMore()
    tell(message)
  }
  const relay = (message: Message) => {
    tabs.postMessage(message)
    heard(message)
  }
  const reader: Reader = {
    silentMs: SILENT_MS,
    event: (name, document) => {
      if (name === 'cluster') relay({ kind: 'cluster', document: document as ClusterDocument })
      if (name === 'log') relay({ kind: 'event', document: document as EventDocument })
    },
    failed: (why) => relay({ kind: 'lost', at: Date.now(), why }),
  }
  const take = takeOver(NAME, (stop) => void follow('/events', reader, stop), signal, () => take())
  function expectMore() {
    clearTimeout(timer)
    timer = window.setTimeout(() => {
      take()
      expectMore()
    }, ABANDONED_MS)
  }
  expectMore()
  tabs.onmessage = (event: MessageEvent<Message>) => heard(event.data)
  signal.addEventListener('abort', () => {
    clearTimeout(timer)
    tabs.close()
  })
}
