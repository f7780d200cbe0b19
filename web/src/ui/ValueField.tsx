import { ToggleButton, ToggleButtonGroup } from 'react-aria-components'
import { type Draft, type Form, inForm } from '../model/draft'
import { ofEnds } from '../model/lines'
import { Area } from './fields'

type ValueProps = { draft: Draft; change: (draft: Draft) => void; wrong: string | null; whose?: string }

/** An editor for a value, as text or base64. */
export function ValueField({ draft, change, wrong, whose }: ValueProps) {
  const hint = draft.form === 'text' && draft.before !== undefined ? ofEnds(draft.before) : null
  const asText = inForm(draft, 'text').form === 'text'
  return (
    <div className="value">
      <div className="value-head">
      {whose !== undefined && <h3>{whose}</h3>}
      <ToggleButtonGroup
        className="toggles"
        aria-label="Value encoding"
        selectionMode="single"
        disallowEmptySelection
        selectedKeys={[draft.form]}
        onSelectionChange={(chosen) => change(inForm(draft, [...chosen][0] as Form))}
      >
        <ToggleButton id="text" className="toggle" isDisabled={!asText}>
          Text
        </ToggleButton>
        <ToggleButton id="base64" className="toggle">
          Base64
        </ToggleButton>
      </ToggleButtonGroup>
      </div>
      <Area
        label={draft.form === 'text' ? 'Value, as text' : 'Value, as base64'}
        value={draft.content}
        onChange={(content) => change({ ...draft, content })}
        wrong={wrong}
        {...(hint !== null ? { hint } : asText ? {} : { hint: 'The value is not UTF-8 text, so it is edited as base64.' })}
      />
    </div>
  )
}
