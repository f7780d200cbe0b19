// The form that selects keys, the actions on those keys, and their list.
//
// Every action applies to what the form says. If that has not been listed yet, the action lists it first, so that the form,
// the rows and the action always agree.

import { type FormEvent, useCallback, useMemo } from 'react'
import { Button } from 'react-aria-components'
import * as keys from '../api/keys'
import { complaint, unescaped } from '../model/bytes'
import type { UserDocument } from '../model/documents'
import { plural } from '../model/format'
import { mayDelete, mayWriteAny, narrowed, readablePrefixes } from '../model/permissions'
import { everyRecord, queryParameters } from '../model/records'
import { hasRange, isValid, type Selection, selectionParameters } from '../model/selection'
import { Count } from './Count'
import { DeletePrefix } from './DeletePrefix'
import { Field } from './fields'
import type { Changes } from './heard'
import { KeyList } from './KeyList'
import { RangeFields } from './KeyRange'
import { Pages } from './Pages'
import { Panel } from './parts'
import { UpOneLevel, YourPrefixes } from './Prefixes'
import { KeysWithSiblings } from './Siblings'
import { open, show, useTyped } from './views'

type Props = { user: UserDocument; selection: Selection; changes: Changes }

export function KeyBrowser({ user, selection, changes }: Props) {
  const readable = readablePrefixes(user)
  const [typed, setTyped] = useTyped(selection)
  const wanted = { ...typed, prefix: narrowed(typed.prefix, readable) }
  const id = String(selectionParameters(wanted))
  const isListed = id === String(selectionParameters(selection))
  const isUsable = isValid(wanted)
  const onlyPrefix = isUsable && !hasRange(wanted) ? wanted.prefix : null // records and siblings cannot be found by range
  const siblingsPrefix = useMemo(() => (onlyPrefix === null ? null : unescaped(onlyPrefix)), [onlyPrefix])
  const read = useCallback((token: string | null, signal: AbortSignal) => keys.list(selection, token, signal), [selection])

  const list = (next: Selection) => {
    setTyped(next)
    show(selectionParameters(next))
  }
  const listWanted = () => (isListed ? setTyped(wanted) : list(wanted)) // it stays on the page if it can
  const choose = (prefix: string) => list({ ...selection, prefix })
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (!isUsable) return
    list(wanted)
    if (isListed) changes.reload()
  }

  const newKey = (
    <Button className="button" onPress={() => open({ kind: 'new' })}>
      New key…
    </Button>
  )
  return (
    <Panel title="Keys" id="keys" aside={mayWriteAny(user) && newKey}>
      <form role="search" onSubmit={submit}>
        <div className="find">
          <Field label="Key prefix" value={typed.prefix} onChange={(prefix) => setTyped({ ...typed, prefix })} placeholder="all keys" wrong={complaint(typed.prefix)} mono />
          <Button type="submit" className="button">
            List
          </Button>
        </div>
        <RangeFields value={typed} onChange={setTyped} />
      </form>
      <div className="prefixes">
        <UpOneLevel prefix={selection.prefix} delimiter={selection.delimiter} readable={readable} choose={choose} />
        <Button className="button" isDisabled={onlyPrefix === null} onPress={() => show(queryParameters(everyRecord(wanted.prefix)))}>
          Show as records
        </Button>
        {isUsable && mayDelete(user, wanted) && <DeletePrefix key={id} selection={wanted} onOpen={listWanted} changed={changes.reload} />}
        <Count key={`${changes.reloads} ${id}`} noun="key" load={(signal) => keys.count(wanted, signal)} isDisabled={!isUsable} onCount={listWanted} />
      </div>
      {hasRange(wanted) && <p className="prefixes soft small">To show records or find siblings, clear Start and End.</p>}
      <YourPrefixes readable={readable} choose={choose} />
      <Pages read={read} changes={changes.total} noun="keys" sizeOf={sizeOf}>
        {(page) => <KeyList page={page} heard={changes.heard.keys} enter={choose} />}
      </Pages>
      {siblingsPrefix !== null && <KeysWithSiblings prefix={siblingsPrefix} onFind={listWanted} />}
    </Panel>
  )
}

function sizeOf({ rows }: keys.Page): string | null {
  if (rows.length === 0) return null
  return rows.some((row) => row.isPrefix) ? plural(rows.length, 'entry', 'entries') : plural(rows.length, 'key')
}
