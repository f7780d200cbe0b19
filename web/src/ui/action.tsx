// Runs a request that changes something, and reports its outcome. Every write of the UI goes through `useAction`.

import { useEffect, useRef, useState } from 'react'
import { Button } from 'react-aria-components'
import { Refused } from '../api/http'
import { type Message, notify } from './Notice'
import { Mark } from './parts'

export type Outcome = Message & { retry?: () => void }

/** Makes the request, and returns a sentence that says what it did, or null if it has shown a notice. */
export type Send = () => Promise<string | null>

export type Action = { busy: boolean; outcome: Outcome | null; run: (send: Send) => void }

/**
 * Runs one request at a time, and ignores `run` while one is in flight.
 *
 * `input` stands for everything on the screen that the request is made from. Once it changes, the outcome describes
 * something else, so it is withdrawn together with its Retry button. Only the warning about an unknown outcome stays.
 * A refusal of the same input does not lift that warning, because the earlier attempt may be its cause.
 * If the component is gone by the time of the response, the outcome becomes a notice.
 */
export function useAction(input: unknown): Action {
  const [last, setLast] = useState<{ input: unknown; outcome: Outcome } | null>(null)
  const [busy, setBusy] = useState(false)
  const inFlight = useRef(false) // unlike `busy`, it changes before the next render
  const isMounted = useRef(false)
  useEffect(() => {
    isMounted.current = true
    return () => void (isMounted.current = false)
  }, [])

  const report = (outcome: Outcome) => (isMounted.current ? setLast({ input, outcome }) : notify(outcome))
  const run = async (send: Send, isInDoubt: boolean) => {
    if (inFlight.current) return
    inFlight.current = true
    setBusy(true)
    setLast(null)
    try {
      const words = await send()
      if (words !== null) report({ tone: 'good', words })
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      const failed = failure(error, isInDoubt)
      report({ ...failed, ...(error.isTransient && { retry: () => void run(send, failed.tone === 'warn') }) })
    } finally {
      inFlight.current = false
      setBusy(false)
    }
  }

  let outcome = last?.outcome ?? null
  if (last !== null && !Object.is(last.input, input)) {
    outcome = last.outcome.tone === 'warn' ? { tone: 'warn', words: last.outcome.words } : null
  }
  const isInDoubt = last?.outcome.tone === 'warn' && Object.is(last.input, input)
  return { busy, outcome, run: (send) => void run(send, isInDoubt) }
}

/** Reads the written data again. A failure is reported without waiting for that, because the read is likely to hang too. */
export async function thenRead<T>(write: Promise<T>, read: () => Promise<unknown>): Promise<T> {
  await write.then(read, () => void read())
  return write
}

function failure(error: Refused, isInDoubt: boolean): Outcome {
  if (error.sure === 'unknown') return { tone: 'warn', words: `Outcome unknown: ${error.message}` }
  if (isInDoubt) return { tone: 'warn', words: `The earlier attempt may have been applied. This one was not: ${error.message}` }
  return { tone: 'bad', words: `Not applied: ${error.message}` }
}

export function OutcomeView({ outcome, busy }: { outcome: Outcome | null; busy: boolean }) {
  return (
    <div role="status" aria-label="Outcome" className="outcome">
      {busy && <InFlight />}
      {outcome !== null && (
        <p className={`tone-${outcome.tone}`}>
          <Mark tone={outcome.tone} />
          <span className="break">
            {outcome.words}{' '}
            {outcome.retry !== undefined && (
              <Button className="button" onPress={outcome.retry}>
                Retry request
              </Button>
            )}
          </span>
        </p>
      )}
    </div>
  )
}

const LATE_MS = 2000

/** Shows a spinner, and a possible cause once the request is late. */
export function InFlight() {
  const [isLate, setLate] = useState(false)
  useEffect(() => {
    const timer = setTimeout(() => setLate(true), LATE_MS)
    return () => clearTimeout(timer)
  }, [])
  return (
    <p className="soft">
      <span className="turning" aria-hidden="true" />
      <span>{isLate ? 'No response yet. The node may be waiting for a group to elect a leader.' : 'Working…'}</span>
    </p>
  )
}
