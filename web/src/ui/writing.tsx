// Writes of keys: what is under way, and what became of it.

import { useCallback, useEffect, useState } from 'react'
import { Button } from 'react-aria-components'
import { Refused, requestName } from '../api/http'
import { Mark } from './parts'

export type Outcome = { tone: 'good' | 'bad' | 'warn'; words: string; again?: () => void } | null

/**
 * Runs a write and says what became of it. Each has a name of its own, so that one whose outcome is
 * unknown can be sent again without being done twice.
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
              ? { tone: 'warn', words: 'Not done: somebody else was faster, the key has another version now.' }
              : error.sure === 'unknown'
                ? { tone: 'warn', words: `It may have been done. ${error.message}`, again }
                : { tone: 'bad', words: `Not done: ${error.message}`, ...(![403, 404, 412].includes(error.status) && { again }) },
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
                Send the same request again
              </Button>
            )}
          </span>
        </p>
      )}
    </div>
  )
}

const LATE_SECONDS = 2

/** That something is under way; and after a while, that it takes longer than it should. */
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
          ? 'One moment…'
          : 'No answer yet. While a group has no leader, nobody can give one; the node tries for 10 seconds.'}
      </span>
    </p>
  )
}
