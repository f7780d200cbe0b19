// A short message in a corner of the window, for the result of an action whose dialog or panel has closed.
// A failure stays until the user dismisses it.

import { useSyncExternalStore } from 'react'
import { Button } from 'react-aria-components'
import { cell } from './cell'
import { Mark } from './parts'

const SHOWN_MS = 8000

export type Message = { tone: 'good' | 'bad' | 'warn'; words: string }

const notice = cell<Message | null>(null)
let timer: number | undefined

export function notify(message: Message): void {
  notice.set(message)
  clearTimeout(timer)
  if (message.tone === 'good') timer = window.setTimeout(dismissNotice, SHOWN_MS)
}

export function dismissNotice(): void {
  notice.set(null)
}

export function Notice() {
  const message = useSyncExternalStore(notice.subscribe, notice.get)
  return (
    <div className="done" role="status" aria-label="Actions">
      {message !== null && (
        <span className="done-words">
          <Mark tone={message.tone} /> {message.words}
          {message.tone !== 'good' && (
            <Button className="button" onPress={dismissNotice}>
              Dismiss
            </Button>
          )}
        </span>
      )}
    </div>
  )
}
