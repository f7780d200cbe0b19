import { type FormEvent, useState } from 'react'
import { Button, Checkbox } from 'react-aria-components'
import * as keys from '../api/keys'
import { Refused } from '../api/http'
import { complaint, unescaped } from '../model/bytes'
import { bytesOfDraft, type Draft, tooLong } from '../model/draft'
import { parseTtl } from '../model/ttl'
import { Field } from './fields'
import { Panel } from './parts'
import { TtlField } from './Ttl'
import { ValueField } from './ValueField'
import { useUnsaved } from './views'
import { OutcomeView, useWrite } from './writing'

/** The form for creating a key. By default, the write fails if the key already exists. */
export function NewKey({ made, cancel }: { made: (key: Uint8Array) => void; cancel: () => void }) {
  const [name, setName] = useState('')
  const [draft, setDraft] = useState<Draft>({ form: 'text', content: '' })
  const [only, setOnly] = useState(true)
  const [ttlTyped, setTtlTyped] = useState('')
  const { busy, outcome, write } = useWrite()
  useUnsaved(name !== '' || draft.content !== '')
  const bad = complaint(name)
  const key = bad === null ? unescaped(name) : null
  const wrongKey = bad ?? (key !== null ? tooLong('key', key) : null)
  const value = bytesOfDraft(draft)
  const wrong = typeof value === 'string' ? value : tooLong('value', value)
  const ttl = parseTtl(ttlTyped)
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (busy || key === null || key.length === 0 || wrongKey !== null || wrong !== null || typeof value === 'string') return
    if (typeof ttl === 'string') return
    const preserved = keys.preservingTtl(key, false, value.length)
    write(async (request) => {
      try {
        await keys.put(key, value, only ? keys.ABSENT : null, ttl ?? (only ? null : await preserved()), request)
      } catch (error) {
        if (error instanceof Refused && error.status === 412) {
          throw new Refused(409, error.name, 'the key already exists. Open it from the list, or clear the checkbox to overwrite it.', 'not-done')
        }
        throw error
      }
      made(key)
      return 'Saved.'
    })
  }
  return (
    <Panel title="New key" id="key" className="key-panel">
      <form onSubmit={submit}>
        <Field label="Key" value={name} onChange={setName} wrong={wrongKey} hint="Use \xNN for a binary byte and \\ for a backslash." mono />
        <ValueField draft={draft} change={setDraft} wrong={wrong} />
        <TtlField
          label="TTL"
          value={ttlTyped}
          onChange={setTtlTyped}
          hint={only ? 'Optional. Without a TTL the key never expires.' : 'Optional. If you leave it empty, an existing key keeps its TTL.'}
        />
        <Checkbox className="check" isSelected={only} onChange={setOnly}>
          <span className="check-box" aria-hidden="true" />
          Only if the key does not exist
        </Checkbox>
        <div className="buttons">
          <Button className="button" onPress={cancel}>
            Cancel
          </Button>
          <Button type="submit" className="button primary" isDisabled={name === '' || wrongKey !== null || wrong !== null || typeof ttl === 'string'}>
            {busy ? 'Working…' : 'Write'}
          </Button>
        </div>
      </form>
      <OutcomeView outcome={outcome} busy={busy} />
    </Panel>
  )
}
