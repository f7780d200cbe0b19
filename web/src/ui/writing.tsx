// Tracks the progress and outcome of key writes.

import { useCallback, useEffect, useState } from 'react'
import { Button } from 'react-aria-components'
import { Refused, requestName } from '../api/http'
import { Mark } from './parts'

export type Outcome = { tone: 'good' | 'bad' | 'warn'; words: string; again?: () => void } | null

/**
 * Runs a write and reports its outcome. Each write has its own idempotency key, so a write with an unknown outcome can
 * be retried without being applied twice.
 */
export function useWrite() {
  const [busy, setBusy] = useState(false)
  const [outcome, setOutcome] = useState<Outcome>(null)
  const write = useCallback((send: (name: string) => Promise<string>, name: string = requestName()) => {
    setBusy(true)
    setOutcome(null)
    send(name)
      .then(
        (words) => setOutcome({ tone: 'good', words }),
        (error: unknown) => {
          if (!(error instanceof Refused)) throw error
          const again = () => write(send, name)
          setOutcome(
            error.status === 412 && error.name !== 'expired'
              ? { tone: 'warn', words: 'Not applied: another client modified the key first, so its version has changed.' }
              : error.sure === 'unknown'
                ? { tone: 'warn', words: `Outcome unknown: ${error.message}`, again }
                : { tone: 'bad', words: `Not applied: ${error.message}`, ...(![403, 404, 412].includes(error.status) && { again }) },
          )
        },
      )
      .finally(() => setBusy(false))
  }, [])
  return { busy, outcome, write, say: setOutcome }
}

export function OutcomeView({ outcome, busy }: { outcome: Outcome; busy: boolean }) {
  return (
    <div role="status" aria-label="Outcome" className="outcome">
      {busy && <UnderWay />}
      {outcome !== null && (
        <p className={`tone-${outcome.tone}`}>
          <Mark tone={outcome.tone} />
          <span>
            {outcome.words}{' '}
            {outcome.again !== undefined && (
              <Button className="button" onPress={outcome.again}>
                Retry request
              </Button>
            )}
          </span>
        </p>
      )}
    </div>
  )
}

const LATE_SECONDS = 2

/** Shows a spinner, and an explanation once the request has taken `LATE_SECONDS`. */
export function UnderWay() {
  const [seconds, setSeconds] = useState(0)
  useEffect(() => {
    const timer = setInterval(() => setSeconds((before) => before + 1), 1000)
    return () => clearInterval(timer)
  }, [])
  return (
    <p className="soft">
      <span className="turning" aria-hidden="true" />
      <span>
        {seconds < LATE_SECONDS
          ? 'Working…'
          : 'No response yet. A group cannot respond while it has no leader. The node retries for 10 seconds.'}
      </span>
    </p>
  )
}
