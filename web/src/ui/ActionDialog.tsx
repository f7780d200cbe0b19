// The dialog for an operator action. It submits only what it shows, and only after the node has previewed exactly that.

import { useEffect, useMemo, useState } from 'react'
import { act, preview } from '../api/actions'
import { asSentence, effects, type Given, type Kind, labels, missingInput, type Preview, proposed } from '../model/actions'
import type { ClusterDocument } from '../model/documents'
import { ActionFields } from './ActionFields'
import { Confirm } from './Confirm'
import { Mark } from './parts'
import { type Load, ReportError, useReport } from './report'

const PREVIEW_MS = 2000

type Props = { kind: Kind; given: Given; now: ClusterDocument; close: () => void }

export function ActionDialog({ kind, given, now, close }: Props) {
  const [action, setAction] = useState(() => proposed(kind, given, now))
  const missing = missingInput(action)
  // A new `load` discards the previous preview, so the preview always belongs to `action`.
  const load = useMemo((): Load<Preview> | null => (missing === null ? (signal) => preview(action, signal) : null), [action, missing])
  const report = useReport(load, PREVIEW_MS)
  const { value, refresh } = report
  const layout = [now.config.number, ...now.groups.map((group) => group.leader)].join()
  useEffect(() => void refresh(), [layout, refresh])

  const isAccepted = value !== null && !('refusal' in value) && value.waiting.length === 0 && effects(value).length > 0
  const accepted = isAccepted && report.error === null ? value : null
  const { title, verb } = labels(action)
  const send = async () => {
    await act(action, accepted!)
    return `${title}: ${kind === 'transfer' ? 'done' : 'accepted'}.`
  }

  return (
    <Confirm role="dialog" title={title} verb={verb} input={JSON.stringify(action)} isDanger={kind === 'leave'} isDisabled={accepted === null} send={send} close={close}>
      <ActionFields action={action} now={now} change={setAction} />
      <div className="consequences" aria-live="polite">
        <h3>What will happen</h3>
        <ReportError report={report} />
        {value !== null && <PreviewView preview={value} />}
        {value === null && report.error === null && <p className="soft">{missing ?? 'Checking…'}</p>}
      </div>
    </Confirm>
  )
}

function PreviewView({ preview }: { preview: Preview }) {
  if ('refusal' in preview) return <Obstacle words={asSentence(preview.refusal)} />
  if (preview.waiting.length > 0) return <Obstacle words={`Not possible now: ${preview.waiting.join('; ')}.`} />
  const will = effects(preview)
  if (will.length === 0) return <p>Nothing would change, because the cluster is already in this state.</p>
  return (
    <>
      <ul>
        {will.map((sentence) => (
          <li key={sentence}>{sentence}</li>
        ))}
      </ul>
      {preview.warnings?.map((warning) => (
        <p key={warning} className="warning">
          <Mark tone="warn" /> {asSentence(warning)}
        </p>
      ))}
    </>
  )
}

function Obstacle({ words }: { words: string }) {
  return (
    <p className="refused">
      <Mark tone="bad" /> <span className="break">{words}</span>
    </p>
  )
}
