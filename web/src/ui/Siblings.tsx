// Finds, shows and merges siblings: conflicting values that result from hinted handoff (see docs/hinted-handoff.md).

import { useCallback, useEffect, useMemo, useState } from 'react'
import { Button } from 'react-aria-components'
import * as api from '../api/siblings'
import { escaped } from '../model/bytes'
import { bytesOfDraft, type Draft, draftOf } from '../model/draft'
import { plural, timeOfDay } from '../model/format'
import { keptPrefixes } from '../model/view'
import { thenRead } from './action'
import { cell } from './cell'
import { Confirm } from './Confirm'
import { Mark, Panel } from './parts'
import { ReportError, useReport } from './report'
import { useKnown } from './store'
import { ifDropped, useUnsaved } from './unsaved'
import { ValueField, ValueView } from './ValueField'
import { open } from './views'

const POLL_MS = 3000

const merges = cell(0)

/** Finds keys with siblings if hinted handoff is enabled. The search scans all keys, so it runs only on request and after a merge. */
export function KeysWithSiblings({ prefix, onFind }: { prefix: Uint8Array; onFind: () => void }) {
  const isEnabled = useKnown((state) => keptPrefixes(state.cluster).length > 0)
  const [asked, setAsked] = useState<Uint8Array | null>(null)
  const load = useCallback(() => api.find(prefix), [prefix])
  const report = useReport(asked === prefix ? load : null)
  const { value: found, at, refresh } = report
  useEffect(() => merges.subscribe(() => void refresh()), [refresh])
  const find = () => {
    onFind()
    if (asked === prefix) void refresh()
    else setAsked(prefix)
  }
  if (!isEnabled) return null
  return (
    <section aria-label="Keys with siblings" className="copies">
      <Button className="button" onPress={find}>
        Find keys with siblings
      </Button>
      <ReportError report={report} />
      <p className="soft" role="status">
        {found !== null && at !== null && `${plural(found.count, 'key')} with siblings at ${timeOfDay(at.toISOString())}`}
        {found !== null && found.keys.length < found.count && `; the first ${found.keys.length} are shown`}
        {asked === prefix && found === null && report.error === null && 'Searching…'}
      </p>
      {found?.keys.map((key) => (
        <Button key={escaped(key)} className="button mono" onPress={() => open({ kind: 'key', key })}>
          {escaped(key)}
        </Button>
      ))}
    </section>
  )
}

type Props = { name: Uint8Array; isWritable: boolean; written: () => Promise<void> }

/** What the screen showed when the user asked for a merge. `value` is null if the siblings are only discarded. */
type Merge = { value: Uint8Array | null; seen: string; count: number; isOutdated: boolean }

/** The merged value, and the state of the key and its siblings when the user began it. */
type Chosen = { draft: Draft; isTyped: boolean; seen: string }

/** Shows a key's siblings, if any, and a form to merge them into one value. */
export function Siblings({ name, isWritable, written }: Props) {
  const text = new TextDecoder().decode(name)
  const isHinted = useKnown((state) => keptPrefixes(state.cluster).some((prefix) => text.startsWith(prefix)))
  const load = useCallback(() => api.read(name), [name])
  const report = useReport(isHinted ? load : null, POLL_MS)
  const found = report.value
  const [chosen, setChosen] = useState<Chosen | null>(null)
  const [asked, setAsked] = useState<Merge | null>(null)
  const isTyped = chosen?.isTyped === true
  useUnsaved(isTyped)
  const draft = useMemo(() => chosen?.draft ?? draftOf(found?.own ?? new Uint8Array()), [chosen, found?.seen])
  const value = useMemo(() => bytesOfDraft(draft), [draft])
  if (found === null || (found.siblings.length === 0 && !isTyped && asked === null)) return null

  const count = found.siblings.length
  const isOutdated = chosen !== null && chosen.seen !== found.seen
  const ask = (merged: Uint8Array | null) => setAsked({ value: merged, seen: found.seen, count, isOutdated })
  const use = (sibling: Uint8Array) => {
    const choose = () => setChosen({ draft: draftOf(sibling), isTyped: false, seen: found.seen })
    if (isTyped) ifDropped(choose)
    else choose()
  }
  const merge = async (wanted: Merge) => {
    await thenRead(api.merge(name, wanted.value, wanted.seen), () => Promise.all([report.refresh(), written()]))
    setChosen(null)
    merges.set(merges.get() + 1)
    return `${wanted.value === null ? 'Discarded' : 'Merged'} ${plural(wanted.count, 'sibling')} of ${escaped(name)}.`
  }
  return (
    <Panel title={plural(count, 'sibling')} id="copies">
      <ReportError report={report} />
      <p className="soft">Siblings are conflicting values. A node accepted them as hinted writes while another client also wrote the key.</p>
      {found.siblings.includes(null) && (
        <p>A delete of this key conflicted with another write and was not applied. To apply it, discard the siblings and delete the key.</p>
      )}
      {found.siblings
        .filter((sibling) => sibling !== null)
        .map((sibling, at) => (
          <div className="value" key={at}>
            <div className="value-head">
              <h3>Sibling {at + 1}</h3>
              {isWritable && (
                <Button className="button" onPress={() => use(sibling)}>
                  Use sibling {at + 1}
                </Button>
              )}
            </div>
            <ValueView label={`Sibling ${at + 1}`} value={sibling} />
          </div>
        ))}
      {isWritable && (
        <>
          <ValueField
            draft={draft}
            change={(next) => setChosen({ draft: next, isTyped: true, seen: chosen?.seen ?? found.seen })}
            wrong={typeof value === 'string' ? value : null}
            whose="Merged"
          />
          {isOutdated && asked === null && <Outdated />}
          <div className="buttons">
            <Button className="button danger quiet" isDisabled={count === 0} onPress={() => ask(null)}>
              Discard siblings…
            </Button>
            <span className="spring" />
            <Button className="button primary" isDisabled={count === 0 || typeof value === 'string'} onPress={() => typeof value !== 'string' && ask(value)}>
              Merge…
            </Button>
          </div>
        </>
      )}
      {asked !== null && (
        <Confirm
          title={`${asked.value === null ? 'Discard' : 'Merge'} ${plural(asked.count, 'sibling')}?`}
          verb={asked.value === null ? 'Discard siblings' : 'Merge'}
          isDanger
          send={() => merge(asked)}
          close={() => setAsked(null)}
        >
          <p className="mono break exact">{escaped(name)}</p>
          <p>
            {asked.value === null ? 'The key keeps its value' : 'The merged value replaces the value of the key'}, and the siblings are deleted. They
            are acknowledged writes that exist nowhere else. {asked.value === null && isTyped && 'Your merged value is discarded too.'}
          </p>
          {asked.isOutdated && asked.value !== null && <Outdated />}
        </Confirm>
      )}
    </Panel>
  )
}

function Outdated() {
  return (
    <p className="warning" role="status">
      <Mark tone="warn" /> The key or its siblings have changed since you began this merge. Check that the merged value includes the change.
    </p>
  )
}
