// Edits the value of the open key.
//
// Until the user types, the editor shows the stored value as it changes. From then on it shows the user's text, and Save
// is conditional on the version that the text started from. A later version appears beside the text, with its own button.

import { type FormEvent, useMemo, useState } from 'react'
import { Button } from 'react-aria-components'
import * as values from '../api/values'
import { brokenJson, bytesOfDraft, type Draft, draftOf, EMPTY_DRAFT, holds } from '../model/draft'
import { parseTtl } from '../model/ttl'
import { OutcomeView, thenRead, useAction } from './action'
import { ActionButton } from './ActionButton'
import { Append } from './Append'
import { Confirm } from './Confirm'
import { useDeliberate } from './deliberate'
import { Check } from './fields'
import { HexDump } from './HexDump'
import { Mark } from './parts'
import { TtlField } from './Ttl'
import { ifDropped, useUnsaved } from './unsaved'
import { ValueField, ValueView } from './ValueField'

type Edit = { draft: Draft; base: values.Value }

/** `written` resolves once the key has been read again. */
type Props = { name: Uint8Array; stored: values.Stored; isWritable: boolean; written: () => Promise<void> }

export function ValueEditor({ name, stored, isWritable, written }: Props) {
  const current = stored.kind === 'value' ? stored : null
  const [edit, setEdit] = useState<Edit | null>(null)
  const [isConditional, setConditional] = useState(true)
  const [ttlTyped, setTtlTyped] = useState('') // for a key that has to be recreated
  const [saved, setSaved] = useState<string | null>(null) // the version that the last save made
  const [unconfirmed, setUnconfirmed] = useState<{ complaint: string; send: () => Promise<string> } | null>(null)

  const storedDraft = useMemo(() => (current === null ? EMPTY_DRAFT : draftOf(current.value)), [current?.value])
  const draft = edit?.draft ?? storedDraft
  const value = useMemo(() => bytesOfDraft(draft), [draft])
  const { busy, outcome, run } = useAction(useMemo(() => ({}), [draft.form, draft.content, isConditional, ttlTyped]))

  const base = edit?.base ?? current
  const isEdited = edit !== null && !holds(value, edit.base.value) && !(current !== null && holds(value, current.value))
  // The read after a save can fail, which leaves `current` older than the saved value.
  const isBehind = current !== null && saved !== null && BigInt(current.version) < BigInt(saved)
  const isOutdated = edit !== null && !busy && !isBehind && edit.base.version !== current?.version
  if (isOutdated && !isEdited) setEdit(null)
  useUnsaved(isEdited)
  const append = isWritable && <Append key="append" name={name} to={current} isBlocked={busy || isEdited} written={written} />
  if (base === null) return append // its React key preserves its text

  const save = (only: values.Condition, ttl: number | 'keep' | null) => {
    if (typeof value === 'string') return
    const send = async () => {
      const version = await thenRead(values.put(name, value, only, ttl), written)
      setEdit((now) => now && { draft: now.draft, base: { kind: 'value', value, version } })
      setSaved(version)
      return `Saved: version ${version}.`
    }
    const complaint = brokenJson(base.value, value)
    if (complaint === null) run(send)
    else setUnconfirmed({ complaint, send })
  }
  const maySave = isEdited && !busy && typeof value !== 'string' && current !== null && !(isOutdated && isConditional)
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (maySave) save(isConditional ? base : 'exists', 'keep')
  }

  return (
    <>
      <form onSubmit={submit}>
        <div className={isOutdated ? 'both' : undefined}>
          <ValueField
            draft={draft}
            change={(next) => setEdit({ draft: next, base })}
            wrong={typeof value === 'string' ? value : null}
            whose={isOutdated ? 'Your value (unsaved)' : undefined}
            isReadOnly={!isWritable}
          />
          {isOutdated && (
            <Conflict
              stored={stored}
              ttlTyped={ttlTyped}
              setTtlTyped={setTtlTyped}
              save={typeof value === 'string' || !isWritable ? null : save}
              discard={() => ifDropped(() => setEdit(null))}
            />
          )}
        </div>
        {isWritable && current !== null && (
          <>
            <Check label={`Only if the key is still at version ${base.version}`} value={isConditional} onChange={setConditional} />
            <div className="buttons">
              <ActionButton className="button" isReady={isEdited && !busy} onPress={() => ifDropped(() => setEdit(null))}>
                Revert
              </ActionButton>
              <ActionButton type="submit" className="button primary" isReady={maySave}>
                Save
              </ActionButton>
            </div>
          </>
        )}
      </form>
      <OutcomeView outcome={outcome?.tone === 'good' && saved !== current?.version && !isBehind ? null : outcome} busy={busy} />
      {append}
      {draft.form === 'base64' && current !== null && <HexDump value={current.value} />}
      {unconfirmed !== null && (
        <Confirm title="The value is no longer valid JSON" verb="Save anyway" isDanger send={unconfirmed.send} close={() => setUnconfirmed(null)}>
          <p className="break">{unconfirmed.complaint}</p>
          <p>Programs that read this key as a record will fail, and queries will not find it.</p>
        </Confirm>
      )}
    </>
  )
}

type ConflictProps = {
  stored: values.Stored
  ttlTyped: string
  setTtlTyped: (text: string) => void
  save: ((only: values.Condition, ttl: number | 'keep' | null) => void) | null
  discard: () => void
}

/** Shows what has become of a key during an edit, and offers to replace exactly that. */
function Conflict({ stored, ttlTyped, setTtlTyped, save, discard }: ConflictProps) {
  const isArmed = useDeliberate(stored.kind === 'value' ? stored.version : stored.kind)
  const ttl = parseTtl(ttlTyped)
  const needsTtl = stored.ttl !== null && ttlTyped.trim() === ''
  let replace: (() => void) | null = null
  if (save !== null && stored.kind === 'value') replace = () => save(stored, 'keep')
  if (save !== null && stored.kind === 'absent' && !needsTtl && typeof ttl !== 'string') replace = () => save('absent', ttl)
  return (
    <div className="value">
      <div className="value-head" role="status">
        <h3>
          <Mark tone="warn" /> {stored.kind === 'value' ? `The key has changed to version ${stored.version}` : FATES[stored.kind]}
        </h3>
      </div>
      {stored.kind === 'value' && <ValueView label="Stored" value={stored.value} />}
      {stored.kind === 'absent' && (
        <TtlField
          label="TTL"
          value={ttlTyped}
          onChange={setTtlTyped}
          hint={stored.ttl === null ? 'Optional. Without a TTL the key never expires.' : 'The key had a TTL. Enter a new one, or "none".'}
        />
      )}
      <div className="buttons">
        <Button className="button" onPress={discard}>
          Discard your value
        </Button>
        <ActionButton className="button danger" isReady={replace !== null && isArmed} onPress={() => replace?.()}>
          {stored.kind === 'absent' ? 'Recreate with your value' : 'Overwrite with your value'}
        </ActionButton>
      </div>
    </div>
  )
}

const FATES = {
  absent: 'The key has expired or was deleted',
  file: 'The key now holds a file',
  collection: 'The key now holds a Redis collection',
}
