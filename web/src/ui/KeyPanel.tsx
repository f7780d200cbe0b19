// The panel next to the key list. On narrow screens it is below the list, and is scrolled into view.

import { useCallback, useEffect, useRef } from 'react'
import * as values from '../api/values'
import { escaped } from '../model/bytes'
import type { Heard } from '../model/news'
import { mayWrite } from '../model/permissions'
import type { Open } from '../model/places'
import { InFlight } from './action'
import { DeleteKey } from './DeleteKey'
import { Download } from './Download'
import { KeyFacts } from './KeyFacts'
import { NewKey } from './NewKey'
import { Panel } from './parts'
import { ReportError, useReport } from './report'
import { Siblings } from './Siblings'
import { TtlForm } from './Ttl'
import { useUser } from './user'
import { ValueEditor } from './ValueEditor'
import { open, openInstead } from './views'

const POLL_MS = 3000 // the watch reports neither a new TTL, nor a key outside the listed prefix

const narrow = window.matchMedia('(max-width: 820px)')

/** `changed` is called after this panel has written a key. */
type Props = { shown: Open; heard: Heard; changed: () => void }

export function KeyPanel({ shown, heard, changed }: Props) {
  const place = useRef<HTMLDivElement>(null)
  const title = shown.kind === 'key' ? escaped(shown.key) : null
  useEffect(() => {
    if (shown.kind === 'nothing') return
    if (narrow.matches) place.current?.scrollIntoView({ block: 'start' })
    if (shown.kind === 'new') place.current?.querySelector('input')?.focus({ preventScroll: narrow.matches })
  }, [shown.kind, title])
  const leave = (next: Open) => {
    changed()
    openInstead(next, shown)
  }
  return (
    <div ref={place} className={shown.kind === 'nothing' ? undefined : 'opened'}>
      {shown.kind === 'nothing' && (
        <Panel title="No key selected" id="key">
          <p className="soft">
            Select a key from the list. Binary data is shown as escapes such as <code>\x00</code> in keys, and as a hex dump in values.
          </p>
        </Panel>
      )}
      {shown.kind === 'new' && <NewKey made={(key) => leave({ kind: 'key', key })} cancel={() => open({ kind: 'nothing' })} />}
      {shown.kind === 'key' && <OpenKey key={title} name={shown.key} heard={heard} changed={changed} gone={() => leave({ kind: 'nothing' })} />}
    </div>
  )
}

type OpenKeyProps = { name: Uint8Array; heard: Heard; changed: () => void; gone: () => void }

function OpenKey({ name: given, heard, changed, gone }: OpenKeyProps) {
  const name = useRef(given).current // another navigation brings the same bytes in a new array
  const title = escaped(name)
  const known = useRef<values.Stored | null>(null)
  const report = useReport(useCallback(async () => (known.current = await values.read(name, known.current)), [name]), POLL_MS)
  const { value: stored, at, refresh } = report
  useEffect(() => {
    if (heard.keys.has(title)) void refresh()
  }, [heard, title, refresh])
  const user = useUser()
  const isWritable = user !== null && mayWrite(user, name)
  const written = () => {
    changed()
    return refresh()
  }

  return (
    <>
      <Panel title={title} id="key" className="key-panel" aside={isWritable && stored !== null && <DeleteKey name={name} stored={stored} gone={gone} />}>
        <ReportError report={report} />
        {stored === null || at === null ? (
          report.error === null && (
            <div className="outcome" role="status">
              <InFlight />
            </div>
          )
        ) : (
          <>
            <KeyFacts name={name} stored={stored} at={at} />
            {stored.kind === 'file' && <Download name={name} />}
            <ValueEditor name={name} stored={stored} isWritable={isWritable} written={written} />
            {isWritable && stored.kind !== 'absent' && <TtlForm name={name} hasTtl={stored.ttl !== null} written={refresh} />}
          </>
        )}
      </Panel>
      <Siblings name={name} isWritable={isWritable} written={written} />
    </>
  )
}
