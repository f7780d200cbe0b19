import { type FormEvent, useMemo, useState } from 'react'
import { Button } from 'react-aria-components'
import { put } from '../api/values'
import { complaint, escaped, unescaped } from '../model/bytes'
import { bytesOfDraft, EMPTY_DRAFT, tooLong } from '../model/draft'
import { mayWrite } from '../model/permissions'
import { parseTtl } from '../model/ttl'
import { OutcomeView, useAction } from './action'
import { ActionButton } from './ActionButton'
import { Check, Field } from './fields'
import { notify } from './Notice'
import { Panel } from './parts'
import { TtlField } from './Ttl'
import { useUnsaved } from './unsaved'
import { useUser } from './user'
import { ValueField } from './ValueField'

/** The form for creating a key. By default, the write fails if the key already exists. */
export function NewKey({ made, cancel }: { made: (key: Uint8Array) => void; cancel: () => void }) {
  const [form, setForm] = useState({ name: '', draft: EMPTY_DRAFT, ttl: '', isNew: true })
  const { busy, outcome, run } = useAction(form)
  const user = useUser()
  useUnsaved(form.name !== '' || form.draft.content !== '')

  const key = complaint(form.name) ?? unescaped(form.name)
  let wrongKey = typeof key === 'string' ? key : tooLong('key', key)
  if (typeof key !== 'string' && key.length > 0 && user !== null && !mayWrite(user, key)) wrongKey ??= 'You do not have permission to write this key.'
  const value = useMemo(() => bytesOfDraft(form.draft), [form.draft])
  const ttl = form.ttl.trim() === '' && !form.isNew ? undefined : parseTtl(form.ttl)
  const isReady = !busy && typeof key !== 'string' && key.length > 0 && wrongKey === null && typeof value !== 'string' && typeof ttl !== 'string'

  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (!isReady) return
    event.currentTarget.querySelector<HTMLElement>('[type=submit]')?.focus() // a field loses the focus when it is disabled
    run(async () => {
      const version = await put(key, value, form.isNew ? 'absent' : 'none', ttl === undefined ? 'keep' : ttl)
      notify({ tone: 'good', words: `Saved ${escaped(key)}: version ${version}.` })
      made(key)
      return null
    })
  }
  const change = (part: Partial<typeof form>) => setForm({ ...form, ...part })
  return (
    <Panel title="New key" id="key" className="key-panel">
      <form onSubmit={submit}>
        {/* The form closes on success, so it takes no input that would be lost with it. */}
        <fieldset disabled={busy}>
          <Field label="Key" value={form.name} onChange={(name) => change({ name })} wrong={wrongKey} hint="Use \xNN for a binary byte and \\ for a backslash." mono />
          <ValueField draft={form.draft} change={(draft) => change({ draft })} wrong={typeof value === 'string' ? value : null} />
          <TtlField
            label="TTL"
            value={form.ttl}
            onChange={(text) => change({ ttl: text })}
            hint={form.isNew ? 'Optional. Without a TTL the key never expires.' : 'Optional. If you leave it empty, an existing key keeps its TTL.'}
          />
          <Check label="Only if the key does not exist" value={form.isNew} onChange={(isNew) => change({ isNew })} />
        </fieldset>
        <div className="buttons">
          <Button className="button" isDisabled={busy} onPress={cancel}>
            Cancel
          </Button>
          <ActionButton type="submit" className="button primary" isReady={isReady}>
            Write
          </ActionButton>
        </div>
      </form>
      <OutcomeView outcome={outcome} busy={busy} />
    </Panel>
  )
}
