import { useState } from 'react'
import { Button } from 'react-aria-components'
import { Refused } from '../api/http'
import { complaint } from '../model/bytes'
import { plural } from '../model/format'
import type { Selection } from '../model/selection'
import { Field, Select } from './fields'

const ORDERS = [
  { value: 'ascending', text: 'Ascending' },
  { value: 'descending', text: 'Descending' },
]

/** The optional fields of the key browser's search form. */
export function RangeFields({ value, onChange }: { value: Selection; onChange: (value: Selection) => void }) {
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
    <details className="key-range">
      <summary className="small">Range and order</summary>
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

/** Counts on request only, because a count scans all keys that it includes. */
export function Count({ noun, load }: { noun: string; load: () => Promise<number> }) {
  const [result, setResult] = useState('')
  const [busy, setBusy] = useState(false)
  const count = async () => {
    setBusy(true)
    try {
      setResult(`${plural(await load(), noun)} in total`)
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      setResult(error.message)
    } finally {
      setBusy(false)
    }
  }
  return (
    <>
      <Button className="button" isPending={busy} onPress={count}>
        Count
      </Button>
      <span className="soft small" aria-live="polite">
        {busy ? 'Counting…' : result}
      </span>
    </>
  )
}
