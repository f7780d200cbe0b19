import { type FormEvent, useCallback, useEffect, useRef, useState } from 'react'
import { Button, Checkbox } from 'react-aria-components'
import * as keys from '../api/keys'
import { Refused } from '../api/http'
import { complaint, escaped, hexLines, unescaped } from '../model/bytes'
import { bytesOfDraft, changed, type Draft, draftOf, tooLong } from '../model/draft'
import { bytes as size } from '../model/format'
import type { Heard } from '../model/news'
import { shardOf } from '../model/routing'
import { shardsOf } from '../model/state'
import { parseTtl } from '../model/ttl'
import { ConfirmDelete } from './ConfirmDelete'
import { Area, Field } from './fields'
import { FileView } from './FileView'
import { GroupName, Mark, Panel } from './parts'
import { useKnown } from './store'
import { readNow, TtlCountdown, TtlField, TtlForm, type TtlReading, useTtl } from './Ttl'
import { ValueField } from './ValueField'
import { ifDropped, useUnsaved } from './views'
import { OutcomeView, UnderWay, useWrite } from './writing'

const HEX_BYTES_MAX = 4096

type EditorProps = { name: Uint8Array; heard: Heard; again: () => void; gone: () => void }

export function KeyEditor({ name, heard, again, gone }: EditorProps) {
  const [read, setRead] = useState<keys.Value | typeof keys.FILE | null | 'reading'>('reading')
  const [draft, setDraft] = useState<Draft>({ form: 'text', content: '' })
  const [only, setOnly] = useState(true)
  const [theirs, setTheirs] = useState<keys.Value | null>(null) // the stored value after a conflict
  const [newer, setNewer] = useState(false) // another client has written the key since it was read
  const [ttl, setTtl, refreshTtl] = useTtl(name)
  const [newTtl, setNewTtl] = useState('') // for recreating a key that disappeared during the edit
  const { busy, outcome, write, say } = useWrite()
  const title = escaped(name)

  const load = useCallback(async () => {
    try {
      const [found, seconds] = await Promise.all([keys.get(name), keys.ttl(name)])
      setRead(found)
      setTtl(readNow(seconds === keys.ABSENT ? null : seconds))
      setTheirs(null)
      setNewer(false)
      if (found !== null && found !== keys.FILE) setDraft(draftOf(found.value))
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      say({ tone: 'bad', words: error.message, again: () => void load() })
    }
  }, [name, say, setTtl])
  useEffect(() => void load(), [load])
  const isChanged = typeof read === 'object' && read !== null && changed(draft, read.value)
  useUnsaved(isChanged)

  // When the key changes, reload it. If there are unsaved edits, keep them and show a warning instead.
  const version = read === 'reading' ? null : versionOf(read)
  const now = useRef({ version, isChanged, busy })
  now.current = { version, isChanged, busy }
  useEffect(() => {
    if (!heard.keys.has(title) || now.current.version === null) return
    let current = true
    keys.get(name).then(
      (found) => {
        if (!current || now.current.busy || versionOf(found) === now.current.version) return
        if (now.current.isChanged) setNewer(true)
        else void load()
      },
      (error: unknown) => {
        if (!(error instanceof Refused)) throw error // the version is checked on save anyway
      },
    )
    return () => {
      current = false
    }
  }, [heard, load, name, title])

  if (read === keys.FILE) return <FileView name={name} heard={heard} gone={gone} />
  if (read === 'reading' || read === null) {
    return (
      <Panel title={title} id="key" className="key-panel">
        {read === null ? (
          <p className="soft" role="status">
            The key does not exist.
          </p>
        ) : (
          outcome === null && <div className="outcome" role="status"><UnderWay /></div>
        )}
        <OutcomeView outcome={outcome} busy={false} />
      </Panel>
    )
  }

  const value = bytesOfDraft(draft)
  const wrong = typeof value === 'string' ? value : tooLong('value', value)
  const condition = only ? read.version : null
  const isGone = read.version === keys.ABSENT
  const recreatedTtl = isGone ? parseTtl(newTtl) : null
  /** Keeps the draft, and shows the key's current value beside it. */
  const compare = async () => {
    const [found, seconds] = await Promise.all([keys.get(name), keys.ttl(name)])
    if (found === keys.FILE) throw new Refused(412, 'is-a-file', 'the key now holds a file.', 'not-done')
    const now = found ?? { value: new Uint8Array(), version: keys.ABSENT }
    if (found === null && !isGone) setNewTtl(ttl.seconds === null ? '' : String(Math.max(1, Math.ceil(ttl.seconds))))
    setRead(now)
    setTtl(readNow(seconds === keys.ABSENT ? null : seconds))
    setTheirs(now)
    setNewer(false)
    again()
  }
  const save = (event: FormEvent) => {
    event.preventDefault()
    if (busy || wrong !== null || typeof value === 'string' || typeof recreatedTtl === 'string') return
    const preserved = keys.preservingTtl(name, ttl.seconds !== null, value.length)
    write(async (request) => {
      try {
        const sent = recreatedTtl ?? (await preserved())
        const version = await keys.put(name, value, condition, sent, request)
        setRead({ value, version })
        setTheirs(null)
        if (sent === 'keep') refreshTtl()
        else setTtl(readNow(sent))
        again()
        return `Saved: version ${version}.`
      } catch (error) {
        if (error instanceof Refused && error.status === 412) await compare()
        throw error
      }
    })
  }
  const changeTtl = (seconds: number | null) =>
    write(async () => {
      await keys.setTtl(name, seconds)
      setTtl(readNow(seconds))
      return seconds === null ? 'TTL removed.' : 'TTL set.'
    })
  const remove = () =>
    write(async (request) => {
      await keys.remove(name, condition, request)
      gone()
      return 'Deleted.'
    })
  const append = (piece: Uint8Array) => {
    const preserved = keys.preservingTtl(name, ttl.seconds !== null, piece.length)
    write(async (request) => {
      const version = await keys.append(name, piece, await preserved(), request)
      await load()
      again()
      return `Appended: version ${version}.`
    })
  }

  return (
    <Panel
      title={title}
      id="key"
      className="key-panel"
      aside={
        <Button className="button" onPress={() => ifDropped(() => { say(null); void load() })}>
          Reload
        </Button>
      }
    >
      <Facts name={name} value={read} ttl={ttl} />
      {newer && (
        <p className="soft" role="status">
          <Mark tone="warn" /> The key has changed since you opened it. Save to compare the two values.
        </p>
      )}
      <form onSubmit={save}>
        <div className={theirs === null ? undefined : 'both'}>
          <ValueField draft={draft} change={setDraft} wrong={wrong} {...(theirs === null ? {} : { whose: 'Your value (unsaved)' })} />
          {theirs !== null && <Theirs value={theirs} take={() => { setDraft(draftOf(theirs.value)); setTheirs(null); say(null) }} />}
        </div>
        {isGone && <TtlField label="TTL" value={newTtl} onChange={setNewTtl} hint="Saving recreates the key. Without a TTL it never expires." />}
        <Checkbox className="check" isSelected={only} onChange={setOnly}>
          <span className="check-box" aria-hidden="true" />
          {isGone ? 'Only if the key still does not exist' : `Only if the key is still at version ${read.version}`}
        </Checkbox>
        <div className="buttons">
          <ConfirmDelete title={title} remove={remove}>
            {condition === null ? 'The key is deleted regardless of its version.' : `The key is deleted if it is still at version ${condition}.`}{' '}
            If you create it again, its versions continue from a higher number.
          </ConfirmDelete>
          <span className="spring" />
          <Button type="submit" className="button primary" isDisabled={wrong !== null || typeof recreatedTtl === 'string' || (!isChanged && theirs === null)}>
            {busy ? 'Working…' : theirs === null ? 'Save' : 'Save your value'}
          </Button>
        </div>
      </form>
      <OutcomeView outcome={outcome} busy={busy} />
      <Append append={append} busy={busy || isChanged || isGone} />
      {!isGone && <TtlForm hasTtl={ttl.seconds !== null} busy={busy} change={changeTtl} />}
      {draft.form === 'base64' && <Hex value={read.value} />}
    </Panel>
  )
}

function versionOf(found: keys.Value | typeof keys.FILE | null): string {
  return found === null ? keys.ABSENT : found === keys.FILE ? keys.FILE : found.version
}

function Theirs({ value, take }: { value: keys.Value; take: () => void }) {
  const { form, content } = draftOf(value.value)
  const isGone = value.version === keys.ABSENT
  return (
    <div className="value">
      <div className="value-head">
        <h3>{isGone ? 'The key has expired or was deleted' : `Current value, version ${value.version}`}</h3>
        {!isGone && (
          <Button className="button" onPress={take}>
            Use current value
          </Button>
        )}
      </div>
      {!isGone && <Area label={`Stored, as ${form}`} value={content} />}
    </div>
  )
}

function Facts({ name, value, ttl }: { name: Uint8Array; value: keys.Value; ttl: TtlReading }) {
  const shards = useKnown(shardsOf)
  const shard = shards.length > 0 ? shardOf(name, shards.length) : null
  return (
    <dl className="facts">
      <div>
        <dt>Version</dt>
        <dd data-testid="version">{value.version}</dd>
      </div>
      <div>
        <dt>Size</dt>
        <dd>{size(value.value.length)}</dd>
      </div>
      <div>
        <dt>TTL</dt>
        <dd data-testid="ttl">
          <TtlCountdown reading={ttl} />
        </dd>
      </div>
      {shard !== null && (
        <div>
          <dt>Shard</dt>
          <dd>
            {shard}, <GroupName gid={shards[shard]?.owner ?? null} />
          </dd>
        </div>
      )}
    </dl>
  )
}

function Append({ append, busy }: { append: (piece: Uint8Array) => void; busy: boolean }) {
  const [text, setText] = useState('')
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (busy || text === '' || complaint(text) !== null) return
    append(unescaped(text))
    setText('')
  }
  return (
    <form className="find append" onSubmit={submit}>
      <Field label="Append" value={text} onChange={setText} wrong={complaint(text)} placeholder="text, or \x0a for a byte" mono />
      <Button type="submit" className="button" isDisabled={text === '' || busy}>
        Append
      </Button>
    </form>
  )
}

function Hex({ value }: { value: Uint8Array }) {
  const lines = hexLines(value, HEX_BYTES_MAX)
  return (
    <section aria-label="Value bytes">
      <h3>Bytes</h3>
      <div className="scroller hex" role="region" aria-label="Hex dump" tabIndex={0}>
        <table className="mono">
          <thead className="unseen">
            <tr>
              <th scope="col">Offset</th>
              <th scope="col">Hex</th>
              <th scope="col">Text</th>
            </tr>
          </thead>
          <tbody>
            {lines.map((line) => (
              <tr key={line.offset}>
                <td className="soft">{line.offset}</td>
                <td>{line.hex}</td>
                <td>{line.text}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </div>
      {value.length > HEX_BYTES_MAX && <p className="soft small">Showing the first {size(HEX_BYTES_MAX)} of {size(value.length)}.</p>}
    </section>
  )
}
