import { useEffect, useState } from 'react'
import { complaint } from '../model/bytes'
import { hasRange, type Selection } from '../model/selection'
import { Field, Select } from './fields'

const ORDERS = [
  { value: 'ascending', text: 'Ascending' },
  { value: 'descending', text: 'Descending' },
]

/** The optional fields of the key browser's search form. They unfold when one is set, such as by a link. */
export function RangeFields({ value, onChange }: { value: Selection; onChange: (value: Selection) => void }) {
  const isInUse = hasRange(value) || value.delimiter !== '' || value.reverse
  const [isOpen, setOpen] = useState(isInUse)
  useEffect(() => {
    if (isInUse) setOpen(true)
  }, [isInUse])
  const field = (name: 'start' | 'end' | 'delimiter', label: string, placeholder: string) => (
    <Field
      label={label}
      value={value[name]}
      onChange={(text) => onChange({ ...value, [name]: text })}
      placeholder={placeholder}
      wrong={complaint(value[name])}
      mono
    />
  )
  return (
    <details className="key-range" open={isOpen} onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary className="small">Range and order{isInUse && ' (in use)'}</summary>
      <div>
        {field('start', 'Start (inclusive)', 'first key')}
        {field('end', 'End (exclusive)', 'no limit')}
        {field('delimiter', 'Delimiter', 'such as /')}
        <Select
          label="Order"
          value={value.reverse ? 'descending' : 'ascending'}
          options={ORDERS}
          onChange={(order) => onChange({ ...value, reverse: order === 'descending' })}
        />
      </div>
    </details>
  )
}
