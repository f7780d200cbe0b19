// Shows and edits the TTL of the key that is open.

import { type FormEvent, useCallback, useEffect, useState } from 'react'
import { Button } from 'react-aria-components'
import { Refused } from '../api/http'
import * as keys from '../api/keys'
import { parseTtl, TTL_EXAMPLES, ttlText } from '../model/ttl'
import { Field } from './fields'

const REFRESH_MS = 5000

/** A TTL in seconds (null if the key does not expire), and the `performance.now()` at which it was read. */
export type TtlReading = { seconds: number | null; at: number }

export function readNow(seconds: number | null): TtlReading {
  return { seconds, at: performance.now() }
}

/**
 * Returns the key's TTL, a setter, and a function that reads it from the node again.
 * While there is a TTL it is polled, because a renewal produces no change event.
 */
export function useTtl(name: Uint8Array): [TtlReading, (reading: TtlReading) => void, () => void] {
  const [reading, setReading] = useState(() => readNow(null))
  const refresh = useCallback(() => {
    const at = performance.now()
    keys.ttl(name).then(
      (seconds) => {
        if (seconds !== keys.ABSENT) setReading((known) => (known.at > at ? known : { seconds, at }))
      },
      (error: unknown) => {
        if (!(error instanceof Refused)) throw error // the countdown continues until a poll succeeds
      },
    )
  }, [name])
  const hasTtl = reading.seconds !== null
  useEffect(() => {
    if (!hasTtl) return
    const timer = setInterval(() => document.visibilityState === 'visible' && refresh(), REFRESH_MS)
    return () => clearInterval(timer)
  }, [hasTtl, refresh])
  return [reading, setReading, refresh]
}

export function TtlCountdown({ reading }: { reading: TtlReading }) {
  const [now, setNow] = useState(reading.at)
  useEffect(() => {
    if (reading.seconds === null) return
    const timer = setInterval(() => setNow(performance.now()), 1000)
    return () => clearInterval(timer)
  }, [reading])
  return ttlText(reading.seconds, Math.max(0, now - reading.at) / 1000)
}

type TtlFieldProps = { label: string; value: string; onChange: (text: string) => void; hint?: string }

export function TtlField(props: TtlFieldProps) {
  const parsed = parseTtl(props.value)
  return <Field {...props} wrong={typeof parsed === 'string' ? parsed : null} placeholder={TTL_EXAMPLES} mono />
}

type TtlFormProps = { hasTtl: boolean; busy: boolean; change: (seconds: number | null) => void }

/** Sets or removes the TTL without writing the value. */
export function TtlForm({ hasTtl, busy, change }: TtlFormProps) {
  const [text, setText] = useState('')
  const seconds = parseTtl(text)
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (busy || typeof seconds !== 'number') return
    change(seconds)
    setText('')
  }
  return (
    <form className="find append" onSubmit={submit}>
      <TtlField label="New TTL" value={text} onChange={setText} />
      <Button type="submit" className="button" isDisabled={busy || typeof seconds !== 'number'}>
        Set TTL
      </Button>
      {hasTtl && (
        <Button className="button" isDisabled={busy} onPress={() => change(null)}>
          Remove TTL
        </Button>
      )}
    </form>
  )
}
