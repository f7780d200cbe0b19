// Deleting every key with a prefix, after a confirmation that shows how many there are.

import { useEffect, useState } from 'react'
import { Button, Dialog, DialogTrigger, Heading, Modal, ModalOverlay } from 'react-aria-components'
import { Refused } from '../api/http'
import { removePrefix, wouldRemove } from '../api/prefixes'
import { escaped } from '../model/bytes'
import { plural } from '../model/format'
import { Field } from './fields'
import { Mark } from './parts'

const EVERYTHING = 'delete all keys' // must be typed to confirm an empty prefix

type Props = { prefix: Uint8Array; changed: () => void }

export function DeletePrefix({ prefix, changed }: Props) {
  return (
    <DialogTrigger>
      <Button className="button danger quiet">Delete all matching…</Button>
      <ModalOverlay className="overlay">
        <Modal className="modal">
          <Dialog className="dialog" role="alertdialog">
            {({ close }) => <Confirmation prefix={prefix} changed={changed} close={close} />}
          </Dialog>
        </Modal>
      </ModalOverlay>
    </DialogTrigger>
  )
}

function Confirmation({ prefix, changed, close }: Props & { close: () => void }) {
  const [count, setCount] = useState<number | null>(null)
  const [typed, setTyped] = useState('')
  const [stage, setStage] = useState<'asking' | 'running' | 'ended'>('asking')
  const [deleted, setDeleted] = useState(0)
  const [refused, setRefused] = useState<string | null>(null)
  const [closed] = useState(() => new AbortController())
  const everything = prefix.length === 0

  const fail = (error: unknown) => {
    if (!(error instanceof Refused)) throw error
    setRefused(error.message)
  }
  useEffect(() => {
    wouldRemove(prefix).then(setCount, fail)
  }, [prefix])
  useEffect(() => (stage === 'running' ? () => closed.abort() : undefined), [stage, closed])

  const remove = () => {
    setStage('running')
    removePrefix(prefix, setDeleted, closed.signal)
      .catch(fail)
      .finally(() => {
        setStage('ended')
        changed()
      })
  }

  return (
    <>
      <Heading slot="title">{count === null ? 'Delete matching keys?' : `Delete ${plural(count, 'key')}?`}</Heading>
      <p className="break">
        {everything ? 'Every key in the store' : <>Every key that starts with <span className="mono">{escaped(prefix)}</span></>} will be
        deleted, including files. This cannot be undone, and it is not atomic: if it is stopped, some keys remain.
      </p>
      {everything && stage === 'asking' && <Field label={`Type "${EVERYTHING}" to confirm`} value={typed} onChange={setTyped} />}
      <p role="status">
        {stage === 'asking' && count === null && refused === null && 'Counting keys…'}
        {stage === 'running' && `Deleted ${plural(deleted, 'key')} so far…`}
        {stage === 'ended' && `Deleted ${refused !== null && deleted > 0 ? 'at least ' : ''}${plural(deleted, 'key')}.`}
      </p>
      {refused !== null && (
        <p className="refused" role="alert">
          <Mark tone="bad" /> {refused}
        </p>
      )}
      <div className="buttons">
        <Button className="button" onPress={close}>
          {{ asking: 'Cancel', running: 'Stop', ended: 'Close' }[stage]}
        </Button>
        {stage === 'asking' && (
          <Button className="button danger" isDisabled={!count || (everything && typed !== EVERYTHING)} onPress={remove}>
            {count ? `Delete ${plural(count, 'key')}` : 'Delete'}
          </Button>
        )}
      </div>
    </>
  )
}
