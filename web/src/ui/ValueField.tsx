import { type ClipboardEvent, useMemo, useState } from 'react'
import { Button, ToggleButton, ToggleButtonGroup } from 'react-aria-components'
import { bytesOf } from '../model/bytes'
import { converted, CR, type Draft, draftOf } from '../model/draft'
import { Area, type AreaProps } from './fields'

const FOLDED_CHARACTERS = 100_000 // a browser needs seconds to lay out a megabyte in a textarea

type ValueProps = { draft: Draft; change: (draft: Draft) => void; wrong: string | null; whose?: string | undefined; isReadOnly?: boolean }

/** An editor for a value, as text or base64. */
export function ValueField({ draft, change, wrong, whose, isReadOnly = false }: ValueProps) {
  const encoding = encodingOf(draft)
  // The textarea would turn pasted line endings into \n. Text that is pasted into other text adopts its endings.
  const paste = (event: ClipboardEvent<HTMLTextAreaElement>) => {
    const text = event.clipboardData.getData('text/plain')
    const { selectionStart, selectionEnd } = event.currentTarget
    if (isReadOnly || draft.form !== 'text' || !text.includes('\r') || selectionEnd - selectionStart < draft.content.length) return
    event.preventDefault()
    change(draftOf(bytesOf(text)))
  }
  return (
    <div className="value">
      <div className="value-head">
        {whose !== undefined && <h3>{whose}</h3>}
        <ToggleButtonGroup
          className="toggles"
          aria-label="Value encoding"
          selectionMode="single"
          disallowEmptySelection
          selectedKeys={[encoding]}
          onSelectionChange={(chosen) => change(converted(draft, chosen.has('text') ? 'text' : 'base64'))}
        >
          <ToggleButton id="text" className="toggle">
            Text
          </ToggleButton>
          <ToggleButton id="base64" className="toggle">
            Base64
          </ToggleButton>
        </ToggleButtonGroup>
        {encoding === 'text' && !isReadOnly && draft.content.includes('\n') && !draft.content.includes(CR) && (
          <ToggleButtonGroup
            className="toggles"
            aria-label="Line endings"
            selectionMode="single"
            disallowEmptySelection
            selectedKeys={[draft.form]}
            onSelectionChange={(chosen) => change({ ...draft, form: chosen.has('crlf') ? 'crlf' : 'text' })}
          >
            <ToggleButton id="text" className="toggle">
              LF
            </ToggleButton>
            <ToggleButton id="crlf" className="toggle">
              CRLF
            </ToggleButton>
          </ToggleButtonGroup>
        )}
      </div>
      <DraftArea
        label="Value"
        draft={draft}
        onChange={isReadOnly ? undefined : (content) => change({ ...draft, content })}
        onPaste={paste}
        wrong={wrong}
      />
    </div>
  )
}

/** Shows a value that cannot be edited. */
export function ValueView({ label, value }: { label: string; value: Uint8Array }) {
  const draft = useMemo(() => draftOf(value), [value])
  return <DraftArea label={label} draft={draft} />
}

/** Shows long base64, which nobody can read, only on request. */
function DraftArea({ label, draft, onChange, ...props }: Omit<AreaProps, 'value'> & { draft: Draft }) {
  const [isUnfolded, setUnfolded] = useState(false)
  if (draft.form === 'base64' && draft.content.length > FOLDED_CHARACTERS && !isUnfolded) {
    return (
      <p className="soft">
        The value is large.{' '}
        <Button className="button" onPress={() => setUnfolded(true)}>
          {onChange === undefined ? 'Show' : 'Edit'} as base64
        </Button>
      </p>
    )
  }
  const type = (content: string) => {
    setUnfolded(true)
    onChange?.(content)
  }
  return <Area {...props} label={`${label}, as ${encodingOf(draft)}`} value={draft.content} onChange={onChange && type} hint={hintFor(draft)} />
}

function encodingOf(draft: Draft): 'text' | 'base64' {
  return draft.form === 'base64' ? 'base64' : 'text'
}

function hintFor({ form, content }: Draft): string | undefined {
  if (form === 'base64') return 'Only a value that is plain UTF-8 text can be shown as text.'
  if (content.includes(CR)) return `${CR} stands for a carriage return.`
  return form === 'crlf' ? 'The value has CRLF line endings.' : undefined
}
