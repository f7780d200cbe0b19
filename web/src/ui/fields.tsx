import { type ClipboardEventHandler, type ReactNode, useId } from 'react'
import { Checkbox } from 'react-aria-components'

export type Option = { value: string; text: string; isDisabled?: boolean }

type SelectProps = {
  label: string
  value: string
  options: readonly Option[]
  /** The text for a value that is no longer among the options. Without an option, the browser would show another value. */
  absent?: string
  onChange: (value: string) => void
}

/** A native select element, which works best with touch, keyboards and screen readers. */
export function Select({ label, value, options, absent = value, onChange }: SelectProps) {
  const shown = options.some((option) => option.value === value) ? options : [{ value, text: absent, isDisabled: true }, ...options]
  const id = useId()
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      <select id={id} value={value} onChange={(event) => onChange(event.target.value)}>
        {shown.map((option) => (
          <option key={option.value} value={option.value} disabled={option.isDisabled}>
            {option.text}
          </option>
        ))}
      </select>
    </div>
  )
}

type Noted = { label: string; hint?: string | undefined; wrong?: string | null | undefined }
type Named = { id: string; 'aria-invalid': true | undefined; 'aria-describedby': string | undefined }

/** A labeled field, followed by its validation error or its hint. */
function Labelled({ label, hint, wrong, children }: Noted & { children: (named: Named) => ReactNode }) {
  const id = useId()
  const note = wrong ?? hint
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children({
        id,
        'aria-invalid': wrong ? true : undefined,
        'aria-describedby': note === undefined ? undefined : `${id}-note`,
      })}
      {note !== undefined && (
        <p id={`${id}-note`} className={wrong ? 'wrong' : 'soft small'}>
          {note}
        </p>
      )}
    </div>
  )
}

type FieldProps = Noted & {
  value: string
  onChange: (value: string) => void
  type?: 'text' | 'number' | 'password'
  min?: number
  placeholder?: string
  mono?: boolean
}

export function Field({ value, onChange, type = 'text', min, placeholder, mono, ...noted }: FieldProps) {
  return (
    <Labelled {...noted}>
      {(named) => (
        <input
          {...named}
          className={mono ? 'mono' : undefined}
          type={type}
          min={min}
          value={value}
          placeholder={placeholder}
          autoComplete="off"
          autoCapitalize="off"
          spellCheck={false}
          onChange={(event) => onChange(event.target.value)}
        />
      )}
    </Labelled>
  )
}

export type AreaProps = Noted & { value: string; onChange?: ((value: string) => void) | undefined; onPaste?: ClipboardEventHandler<HTMLTextAreaElement>; rows?: number }

/** A textarea, which is read-only unless `onChange` is given. */
export function Area({ value, onChange, onPaste, rows = 8, ...noted }: AreaProps) {
  return (
    <Labelled {...noted}>
      {(named) => (
        <textarea
          {...named}
          className="mono"
          rows={rows}
          value={value}
          spellCheck={false}
          readOnly={onChange === undefined}
          onPaste={onPaste}
          onChange={(event) => onChange?.(event.target.value)}
        />
      )}
    </Labelled>
  )
}

export function Check({ label, value, onChange }: { label: string; value: boolean; onChange: (value: boolean) => void }) {
  return (
    <Checkbox className="check" isSelected={value} onChange={onChange}>
      <span className="check-box" aria-hidden="true" />
      {label}
    </Checkbox>
  )
}
