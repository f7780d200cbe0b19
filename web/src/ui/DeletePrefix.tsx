// Deleting every key with a prefix or in a range, after a confirmation that shows how many there are.

import { Fragment, useCallback, useState } from 'react'
import { Button } from 'react-aria-components'
import { removeAll, wouldRemove } from '../api/prefixes'
import { plural } from '../model/format'
import { type Selection, selectsAll, withVisibleSpaces } from '../model/selection'
import { Confirm, type Progress } from './Confirm'
import { Field } from './fields'
import { ReportError, useReport } from './report'

const EVERYTHING = 'delete all keys' // must be typed to confirm an empty prefix
const RECOUNT_MS = 5000

type Props = { selection: Selection; changed: () => void }

/** Give it a React `key` that identifies the selection, so that the dialog closes if Back or Forward changes it. */
export function DeletePrefix({ selection, onOpen, changed }: Props & { onOpen: () => void }) {
  const [asked, setAsked] = useState<Selection | null>(null)
  const ask = () => {
    onOpen()
    setAsked(selection)
  }
  return (
    <>
      <Button className="button danger quiet" onPress={ask}>
        Delete all matching…
      </Button>
      {asked !== null && <Confirmation selection={asked} changed={changed} close={() => setAsked(null)} />}
    </>
  )
}

function Confirmation({ selection, changed, close }: Props & { close: () => void }) {
  const [typed, setTyped] = useState('')
  const [confirmed, setConfirmed] = useState<number | null>(null) // the count when the delete started
  // After a failed delete, a new identity withdraws the count from before it.
  const load = useCallback((signal: AbortSignal) => wouldRemove(selection, signal), [selection, confirmed])
  const report = useReport(confirmed === null ? load : null, RECOUNT_MS)
  const count = confirmed ?? report.value
  const isEverything = selectsAll(selection)

  const send = async ({ stop, report: tell }: Progress) => {
    const before = count ?? 0
    setConfirmed(before)
    stop.addEventListener('abort', () => tell('Stopping, and counting the keys that remain…'))
    try {
      const { deleted, remaining } = await removeAll(selection, (total) => tell(`Deleted ${plural(total, 'key')} so far…`), stop)
      if (remaining === null) return `Deleted ${plural(deleted, 'key')}.`
      return `Stopped after deleting about ${plural(Math.max(deleted, before - remaining), 'key')}; ${plural(remaining, 'key remains', 'keys remain')}.`
    } catch (error) {
      setConfirmed(null)
      throw error
    } finally {
      changed()
    }
  }

  return (
    <Confirm
      title={count === null ? 'Delete matching keys?' : count === 0 ? 'No keys to delete' : `Delete ${plural(count, 'key')}?`}
      verb={count ? `Delete ${plural(count, 'key')}` : 'Delete'}
      input="" // the selection never changes, and a new count must not withdraw an error
      isDanger
      isStoppable
      isDisabled={!count || report.error !== null || (isEverything && typed !== EVERYTHING)}
      send={send}
      close={close}
    >
      <p className="break">
        This deletes every key {isEverything ? 'in the store' : <Conditions selection={selection} />}, including files. It cannot be undone, and it is not
        atomic: if it is stopped, some keys remain.
      </p>
      {isEverything && <Field label={`Type "${EVERYTHING}" to confirm`} value={typed} onChange={setTyped} />}
      {count === null && report.error === null && <p role="status">Counting keys…</p>}
      <ReportError report={report} />
    </Confirm>
  )
}

function Conditions({ selection: { prefix, start, end } }: { selection: Selection }) {
  const conditions = Object.entries({ 'starts with': prefix, 'is at or after': start, 'is before': end }).filter(([, key]) => key !== '')
  return conditions.map(([words, key], at) => (
    <Fragment key={words}>
      {at === 0 ? 'that' : ' and'} {words} <strong className="mono">{withVisibleSpaces(key)}</strong>
    </Fragment>
  ))
}
