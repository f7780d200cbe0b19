import { type ReactNode, useCallback, useState } from 'react'
import { Button } from 'react-aria-components'
import { keyOf } from '../api/keys'
import { whoami } from '../api/login'
import { hot, usage } from '../api/usage'
import { bytesOf, complaint, escaped, unescaped } from '../model/bytes'
import { bytes, count, plural, rate } from '../model/format'
import { type HotDocument, missingNote, type Named, type UsageDocument } from '../model/heat'
import { narrowed, readablePrefixes } from '../model/permissions'
import { fragmentOf } from '../model/places'
import { Field } from './fields'
import { Pending } from './Heat'
import { Panel } from './parts'
import { TRAFFIC_MS, useReport } from './report'

const ROWS = 15

/** The largest and the busiest keys. The view starts at the first prefix that the user may read. */
export function Usage() {
  const user = useReport(whoami)
  return (
    <>
      <h1 className="unseen">Usage</h1>
      {user.value === null ? <Pending error={user.error} /> : <Reports start={escaped(bytesOf(narrowed('', readablePrefixes(user.value))))} />}
    </>
  )
}

function Reports({ start }: { start: string }) {
  const [prefix, setPrefix] = useState(start)
  const [delimiter, setDelimiter] = useState('/')
  const [asked, setAsked] = useState({ prefix, delimiter })
  const sizes = useReport(useCallback((signal: AbortSignal) => usage(unescaped(asked.prefix), bytesOf(asked.delimiter), ROWS, signal), [asked]))
  const traffic = useReport(useCallback((signal: AbortSignal) => hot(unescaped(asked.prefix), ROWS, signal), [asked]), TRAFFIC_MS)
  const wrong = complaint(prefix)
  const descend = (to: string) => {
    setPrefix(to)
    setAsked({ ...asked, prefix: to })
  }
  return (
    <>
      <form
        className="panel usage-form"
        onSubmit={(event) => {
          event.preventDefault()
          if (wrong === null) setAsked({ prefix, delimiter })
        }}
      >
        <Field label="Prefix" mono value={prefix} onChange={setPrefix} wrong={wrong} placeholder="All keys" />
        <Field label="Delimiter" mono value={delimiter} onChange={setDelimiter} />
        <Button className="button" type="submit" isDisabled={wrong !== null}>
          Measure
        </Button>
      </form>
      <div className="usage-view">
        <Panel title="Size" id="sizes">
          {sizes.value === null ? <Pending error={sizes.error} /> : <Sizes report={sizes.value} under={asked.prefix} descend={descend} />}
        </Panel>
        <Panel title="Traffic" id="traffic">
          {traffic.value === null ? <Pending error={traffic.error} /> : <Traffic report={traffic.value} />}
        </Panel>
      </div>
    </>
  )
}

function Sizes({ report, under, descend }: { report: UsageDocument; under: string; descend: (prefix: string) => void }) {
  const figures = (keys: number, size: number) => [count(keys), bytes(size), `${Math.round((100 * size) / report.size)}%`]
  const prefixes = report.prefixes.map((row): ReactNode[] => {
    const name = escaped(keyOf({ key: row.prefix, key_base64: row.prefix_base64 }))
    const link = (
      <a
        className="mono"
        href="#/usage"
        onClick={(event) => {
          event.preventDefault()
          descend(name)
        }}
      >
        {name}
      </a>
    )
    return [name === under ? 'Keys at this level' : link, ...figures(row.keys, row.size)]
  })
  const rest = (field: 'keys' | 'size') => report.prefixes.reduce((left, row) => left - row[field], report[field])
  if (rest('keys') > 0) prefixes.push(['Other prefixes', ...figures(rest('keys'), rest('size'))])
  return (
    <>
      <p className="soft small">
        {plural(report.keys, 'key')}, {bytes(report.size)} per replica.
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
    <a className="mono" href={fragmentOf({ kind: 'key', key })}>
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
