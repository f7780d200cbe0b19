import { type FormEvent, type ReactNode, useCallback, useState } from 'react'
import { Button } from 'react-aria-components'
import { keyOf } from '../api/keys'
import { hot, usage } from '../api/usage'
import { complaint, escaped, unescaped } from '../model/bytes'
import { bytes, count, plural, rate, timeOfDay } from '../model/format'
import { type HotDocument, missingNote, type Named, type UsageDocument } from '../model/heat'
import { narrowed, readablePrefixes } from '../model/permissions'
import { hrefOf, keyParameter, parametersOf } from '../model/places'
import { Field } from './fields'
import { Panel } from './parts'
import { NoPrefixes, UpOneLevel, YourPrefixes } from './Prefixes'
import { type Reading, ReportError, TRAFFIC_MS, useReport } from './report'
import { useUser } from './user'
import { show, useAddress, useTyped } from './views'

const ROWS = 15
const DEFAULT_DELIMITER = '/'

/** What is measured. Both fields are escaped text. */
type Scope = { prefix: string; delimiter: string }

function scopeOf(parameters: URLSearchParams, readable: readonly string[]): Scope {
  return { prefix: narrowed(keyParameter(parameters, 'prefix'), readable), delimiter: keyParameter(parameters, 'delimiter') || DEFAULT_DELIMITER }
}

function scopeParameters({ prefix, delimiter }: Scope): URLSearchParams {
  return parametersOf({ prefix, delimiter: delimiter === DEFAULT_DELIMITER ? '' : delimiter })
}

/** The largest and the busiest keys. The view starts at the first prefix that the user may read. */
export function Usage() {
  const user = useUser()
  const readable = user && readablePrefixes(user)
  return (
    <>
      <h1 className="unseen">Usage</h1>
      {readable === null ? <p className="soft">Loading…</p> : readable.length === 0 ? <NoPrefixes /> : <Reports readable={readable} />}
    </>
  )
}

function Reports({ readable }: { readable: readonly string[] }) {
  const scope = useAddress((parameters) => scopeOf(parameters, readable))
  const [typed, setTyped] = useTyped(scope)
  const [round, setRound] = useState(0)
  const sizes = useReport(useCallback((signal: AbortSignal) => usage(unescaped(scope.prefix), unescaped(scope.delimiter), ROWS, signal), [scope, round]))
  const traffic = useReport(useCallback((signal: AbortSignal) => hot(unescaped(scope.prefix), ROWS, signal), [scope]), TRAFFIC_MS)
  const isValid = complaint(typed.prefix) === null && complaint(typed.delimiter) === null
  const measure = (wanted: Scope) => {
    setTyped(scopeOf(scopeParameters(wanted), readable))
    setRound(round + 1)
    show(scopeParameters(wanted))
  }
  const choose = (prefix: string) => measure({ ...scope, prefix })
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (isValid) measure(typed)
  }
  const field = (name: keyof Scope, label: string, placeholder: string) => (
    <Field label={label} mono value={typed[name]} onChange={(text) => setTyped({ ...typed, [name]: text })} wrong={complaint(typed[name])} placeholder={placeholder} />
  )
  return (
    <>
      <form className="panel usage-form" onSubmit={submit}>
        {field('prefix', 'Prefix', 'All keys')}
        {field('delimiter', 'Delimiter', DEFAULT_DELIMITER)}
        <Button className="button" type="submit" isDisabled={!isValid}>
          Measure
        </Button>
        <UpOneLevel {...scope} readable={readable} choose={choose} />
        <YourPrefixes readable={readable} choose={choose} />
      </form>
      <div className="usage-view">
        <Panel title="Size" id="sizes" aside={<a href={hrefOf('keys', { parameters: parametersOf({ prefix: scope.prefix }) })}>List keys</a>}>
          <Measured report={sizes}>{(value, at) => <Sizes report={value} at={at} scope={scope} />}</Measured>
        </Panel>
        <Panel title="Traffic" id="traffic">
          <Measured report={traffic}>{(value) => <Traffic report={value} />}</Measured>
        </Panel>
      </div>
    </>
  )
}

function Measured<T>({ report, children }: { report: Reading<T>; children: (value: T, at: Date) => ReactNode }) {
  const { value, at, error } = report
  return (
    <>
      <ReportError report={report} />
      {value !== null && at !== null && children(value, at)}
      {value === null && error === null && (
        <p className="soft small" role="status">
          Measuring…
        </p>
      )}
    </>
  )
}

function Sizes({ report, at, scope }: { report: UsageDocument; at: Date; scope: Scope }) {
  const figures = (keys: number, size: number) => [count(keys), bytes(size), `${Math.round((100 * size) / report.size)}%`]
  const prefixes = report.prefixes.map((row): ReactNode[] => {
    const name = escaped(keyOf({ key: row.prefix, key_base64: row.prefix_base64 }))
    const link = (
      <a className="mono" href={hrefOf('usage', { parameters: scopeParameters({ ...scope, prefix: name }) })}>
        {name}
      </a>
    )
    return [name === escaped(unescaped(scope.prefix)) ? 'Keys at this level' : link, ...figures(row.keys, row.size)]
  })
  const rest = (field: 'keys' | 'size') => report.prefixes.reduce((left, row) => left - row[field], report[field])
  if (rest('keys') > 0) prefixes.push(['Other prefixes', ...figures(rest('keys'), rest('size'))])
  return (
    <>
      <p className="soft small">
        {plural(report.keys, 'key')}, {bytes(report.size)} per replica at {timeOfDay(at.toISOString())}.
        {report.prefix_error > 0 && ` There are too many prefixes to count exactly; each may be up to ${bytes(report.prefix_error)} larger.`}
      </p>
      <Table heading={['Largest prefixes', 'Keys', 'Size', 'Share']} rows={prefixes} />
      <Table heading={['Largest keys', 'Size']} rows={report.largest.map((row) => [keyLink(row), bytes(row.size)])} />
    </>
  )
}

function Traffic({ report }: { report: HotDocument }) {
  const rows = (keys: HotDocument['read_keys']) => keys.map((row) => [keyLink(row), rate(row.rate)])
  const shards = report.shards.slice(0, 5).map(({ shard, reads, writes }) => [`Shard ${shard}`, rate(reads), rate(writes)])
  return (
    <>
      <p className="soft small">
        {shards.length === 0 ? 'There is no recent traffic.' : 'Estimated from a sample of about the last 10 seconds.'} {missingNote(report)}
      </p>
      <Table heading={['Busiest shards, for all keys', 'Reads/s', 'Writes/s']} rows={shards} />
      <Table heading={['Most read keys', 'Reads/s']} rows={rows(report.read_keys)} />
      <Table heading={['Most written keys', 'Writes/s']} rows={rows(report.written_keys)} />
    </>
  )
}

function keyLink(row: Named): ReactNode {
  const key = keyOf(row)
  return (
    <a className="mono" href={hrefOf('keys', { open: { kind: 'key', key } })}>
      {escaped(key)}
    </a>
  )
}

/** A name followed by figures in each row. An empty table is omitted. */
function Table({ heading, rows }: { heading: string[]; rows: ReactNode[][] }) {
  if (rows.length === 0) return null
  const align = (column: number) => (column === 0 ? undefined : 'number')
  return (
    <table aria-label={heading[0]}>
      <thead>
        <tr>
          {heading.map((name, column) => (
            <th key={name} scope="col" className={align(column)}>
              {name}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.map((row, at) => (
          <tr key={at}>
            {row.map((cell, column) => (
              <td key={column} className={align(column)}>
                {cell}
              </td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  )
}
