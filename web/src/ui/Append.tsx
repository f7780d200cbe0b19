import { type FormEvent, useState } from 'react'
import * as values from '../api/values'
import { complaint, unescaped } from '../model/bytes'
import { OutcomeView, thenRead, useAction } from './action'
import { ActionButton } from './ActionButton'
import { Field } from './fields'
import { notify } from './Notice'
import { useUnsaved } from './unsaved'

/** `to` is the stored value, or null if the key holds none. `isBlocked` means that the editor shows another one. */
type Props = { name: Uint8Array; to: values.Value | null; isBlocked: boolean; written: () => Promise<void> }

/** Appends with a conditional put. The node's append would also create a key that has expired meanwhile. */
export function Append({ name, to, isBlocked, written }: Props) {
  const [text, setText] = useState('')
  const { busy, outcome, run } = useAction(text)
  useUnsaved(text !== '')
  if (to === null && text === '') return null
  const wrong = to === null ? 'The key no longer holds a value to append to.' : complaint(text)
  const hint = isBlocked && text !== '' ? 'Save or revert your edit first.' : undefined
  const isReady = to !== null && !isBlocked && text !== '' && wrong === null && !busy
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (!isReady) return
    const value = new Uint8Array([...to.value, ...unescaped(text)])
    run(async () => {
      const version = await thenRead(values.put(name, value, to, 'keep'), written)
      setText((now) => (now.startsWith(text) ? now.slice(text.length) : now))
      notify({ tone: 'good', words: `Appended: version ${version}.` })
      return null
    })
  }
  return (
    <form className="append" onSubmit={submit}>
      <div className="find">
        <Field label="Append" value={text} onChange={setText} wrong={wrong} hint={hint} placeholder="text, or \x0a for a byte" mono />
        <ActionButton type="submit" className="button" isReady={isReady}>
          Append
        </ActionButton>
      </div>
      <OutcomeView outcome={outcome} busy={busy} />
    </form>
  )
}
