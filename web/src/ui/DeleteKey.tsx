import { useState } from 'react'
import { Button } from 'react-aria-components'
import * as files from '../api/files'
import * as values from '../api/values'
import { escaped } from '../model/bytes'
import { Confirm } from './Confirm'
import { Check } from './fields'
import { hasUnsaved } from './unsaved'

type Props = { name: Uint8Array; stored: values.Stored; gone: () => void }

/** Deletes what the key held when the button was pressed, because the dialog hides any later change. */
export function DeleteKey({ name, stored, gone }: Props) {
  const [asked, setAsked] = useState<values.Stored | null>(null)
  return (
    <>
      {stored.kind !== 'absent' && (
        <Button className="button danger quiet" onPress={() => setAsked(stored)}>
          Delete…
        </Button>
      )}
      {asked !== null && <Confirmation name={name} stored={asked} gone={gone} close={() => setAsked(null)} />}
    </>
  )
}

function Confirmation({ name, stored, gone, close }: Props & { close: () => void }) {
  const [isConditional, setConditional] = useState(true)
  const send = async () => {
    if (stored.kind === 'file') await files.remove(name, stored.file)
    else await values.remove(name, stored.kind === 'value' && isConditional ? stored : 'exists')
    gone()
    return `Deleted ${escaped(name)}.`
  }
  return (
    <Confirm title="Delete this key?" verb="Delete key" input={String(isConditional)} isDanger send={send} close={close}>
      <p className="mono break exact">{escaped(name)}</p>
      <p>
        {stored.kind === 'file' && 'The file is deleted unless another client has replaced it. '}
        {stored.kind === 'collection' && 'The Redis collection is deleted with all its elements. '}
        {hasUnsaved() && 'Your unsaved changes are discarded. '}
        This cannot be undone.
      </p>
      {stored.kind === 'value' && <Check label={`Only if the key is still at version ${stored.version}`} value={isConditional} onChange={setConditional} />}
    </Confirm>
  )
}
