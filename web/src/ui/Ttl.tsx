// Shows and edits the TTL of the key that is open.

import { type FormEvent, useEffect, useState } from 'react'
import { setTtl } from '../api/values'
import { parseTtl, TTL_EXAMPLES, ttlText } from '../model/ttl'
import { OutcomeView, thenRead, useAction } from './action'
import { ActionButton } from './ActionButton'
import { Field } from './fields'
import { notify } from './Notice'

/** Counts down from the TTL that was read `at` some time. */
export function TtlCountdown({ seconds, at }: { seconds: number | null; at: Date }) {
  const [now, setNow] = useState(at.getTime())
  const hasTtl = seconds !== null
  useEffect(() => {
    if (!hasTtl) return
    const timer = setInterval(() => setNow(Date.now()), 1000)
    return () => clearInterval(timer)
  }, [hasTtl])
  return ttlText(seconds, Math.max(0, now - at.getTime()) / 1000)
}

type TtlFieldProps = { label: string; value: string; onChange: (text: string) => void; hint?: string }

export function TtlField(props: TtlFieldProps) {
  const parsed = parseTtl(props.value)
  return <Field {...props} wrong={typeof parsed === 'string' ? parsed : null} placeholder={TTL_EXAMPLES} mono />
}

type TtlFormProps = { name: Uint8Array; hasTtl: boolean; written: () => Promise<void> }

/** Sets or removes the TTL without writing the value. */
export function TtlForm({ name, hasTtl, written }: TtlFormProps) {
  const [text, setText] = useState('')
  const { busy, outcome, run } = useAction(text)
  const typed = parseTtl(text)
  const change = (seconds: number | null) =>
    run(async () => {
      await thenRead(setTtl(name, seconds), written)
      setText((now) => (now === text ? '' : now))
      notify({ tone: 'good', words: seconds === null ? 'TTL removed.' : 'TTL set.' })
      return null
    })
  const isReady = !busy && text.trim() !== '' && typeof typed !== 'string'
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (isReady) change(typed)
  }
  return (
    <form className="append" onSubmit={submit}>
      <div className="find">
        <TtlField label="New TTL" value={text} onChange={setText} />
        <ActionButton type="submit" className="button" isReady={isReady}>
          Set TTL
        </ActionButton>
        {/* It is always present, so that a double click on Set TTL cannot land on it. */}
        <ActionButton className="button" isReady={!busy && hasTtl} onPress={() => change(null)}>
          Remove TTL
        </ActionButton>
      </div>
      <OutcomeView outcome={outcome} busy={busy} />
    </form>
  )
}
