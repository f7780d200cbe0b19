import { type FormEvent, type ReactNode, useEffect, useState } from 'react'
import { Button } from 'react-aria-components'
import { Refused } from '../api/http'
import { keyOf } from '../api/keys'
import * as records from '../api/records'
import { bytesOf, complaint, escaped } from '../model/bytes'
import { plural } from '../model/format'
import { fragmentOf } from '../model/places'
import { cellOf, type RecordPage, type RecordQuery } from '../model/records'
import { Field } from './fields'
import { Count } from './KeyRange'
import { Mark, Panel, Scroller } from './parts'
import { open, showRecords, useOpen } from './views'

const NOTHING = { kind: 'nothing' } as const
const OPERATORS = 'The field needs an index, and may end in __gt, __gte, __lt, __lte, __startswith, __contains or __in.'

/** A query and its records, which are loaded again whenever `changes` grows. */
export function Records({ query, changes }: { query: RecordQuery; changes: number }) {
  const [round, setRound] = useState(0)
  const search = (wanted: RecordQuery) => {
    if (fragmentOf(NOTHING, wanted) === fragmentOf(NOTHING, query)) setRound(round + 1)
    else showRecords(wanted)
  }
  const id = `${round} ${fragmentOf(NOTHING, query)}`
  return (
    <Panel title="Records" id="keys" aside={<a href={fragmentOf(NOTHING)}>List keys</a>}>
      <QueryForm query={query} search={search}>
        <Count key={id} noun="record" load={() => records.count(query)} />
      </QueryForm>
      <Pages key={id} query={query} changes={changes} />
    </Panel>
  )
}

type Result = { page: RecordPage | null; refused: string | null; token: string | null; changes: number }

function Pages({ query, changes }: { query: RecordQuery; changes: number }) {
  const [tokens, setTokens] = useState<readonly (string | null)[]>([null])
  const [result, setResult] = useState<Result | null>(null)
  const [asked, setAsked] = useState(changes)
  const token = tokens[tokens.length - 1] ?? null
  const busy = result === null || result.token !== token
  const page = result?.page ?? null
  // A reload waits for the previous one. Otherwise, constant writes would keep a slow query from ever finishing.
  if (asked !== changes && !busy && result.changes === asked) setAsked(changes)

  useEffect(() => {
    let current = true
    records.page(query, token).then(
      (page) => current && setResult({ page, refused: null, token, changes: asked }),
      (error: unknown) => {
        if (!(error instanceof Refused)) throw error
        if (current) setResult({ page: null, refused: error.message, token, changes: asked })
      },
    )
    return () => {
      current = false
    }
  }, [query, token, asked])

  return (
    <>
      {result?.refused && (
        <p className="refused break" role="alert">
          <Mark tone="bad" /> {result.refused}
        </p>
      )}
      {page !== null && page.missing_columns.length > 0 && (
        <p className="warning break" role="alert">
          <Mark tone="warn" /> No record on this page has the field {page.missing_columns.join(' or ')}.
        </p>
      )}
      {page !== null && page.records.length > 0 && <RecordTable page={page} query={query} />}
      <div className="pager">
        <Button className="button" isDisabled={tokens.length < 2} onPress={() => setTokens(tokens.slice(0, -1))}>
          Previous
        </Button>
        <span className="soft small" role="status">
          {busy ? 'Loading…' : page === null ? '' : page.records.length === 0 ? 'No matching records' : `Page ${tokens.length}, ${plural(page.records.length, 'record')}`}
        </span>
        <Button className="button" isDisabled={!page?.token} onPress={() => busy || setTokens([...tokens, page?.token ?? null])}>
          Next
        </Button>
      </div>
    </>
  )
}

type FormProps = { query: RecordQuery; search: (query: RecordQuery) => void; children: ReactNode }

function QueryForm({ query, search, children }: FormProps) {
  const [typed, setTyped] = useState(query)
  useEffect(() => setTyped(query), [query]) // such as after the browser's Back button
  const conditions = typed.where.length > 0 ? typed.where : ['']
  const wrong = complaint(typed.prefix)
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (wrong === null) search(typed)
  }
  return (
    <form role="search" className="record-query" onSubmit={submit}>
      <Field label="Key prefix" value={typed.prefix} onChange={(prefix) => setTyped({ ...typed, prefix })} placeholder="such as user/" wrong={wrong} mono />
      <Field label="Columns" value={typed.columns} onChange={(columns) => setTyped({ ...typed, columns })} placeholder="all fields" mono />
      <Field label="Order" value={typed.order} onChange={(order) => setTyped({ ...typed, order })} placeholder="such as -age" mono />
      {conditions.map((condition, at) => (
        <div key={at} className="condition">
          <Field
            label={at === 0 ? 'Condition' : `Condition ${at + 1}`}
            value={condition}
            onChange={(text) => setTyped({ ...typed, where: conditions.with(at, text) })}
            placeholder="such as email=ada@example.org"
            hint={at === conditions.length - 1 ? OPERATORS : undefined}
            mono
          />
        </div>
      ))}
      <div className="prefixes">
        <Button type="submit" className="button primary">
          Find
        </Button>
        <Button className="button" onPress={() => setTyped({ ...typed, where: [...conditions, ''] })}>
          Add condition
        </Button>
        {children}
      </div>
    </form>
  )
}

function RecordTable({ page, query }: { page: RecordPage; query: RecordQuery }) {
  const shown = useOpen()
  return (
    <Scroller label="Matching records" tall>
      <table className="records">
        <thead>
          <tr>
            <th scope="col">Key</th>
            {page.columns.map((column) => (
              <th key={column} scope="col">
                {escaped(bytesOf(column)) || '""'}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {page.records.map((row) => {
            const key = keyOf(row)
            const isOpen = shown.kind === 'key' && escaped(shown.key) === escaped(key)
            // The link serves keyboards. A click elsewhere in the row also opens the key, unless it selects text.
            const clicked = ({ target }: { target: EventTarget }) => {
              if (!(target instanceof HTMLAnchorElement) && !window.getSelection()?.toString()) open({ kind: 'key', key })
            }
            return (
              <tr key={escaped(key)} aria-current={isOpen || undefined} onClick={clicked}>
                <th scope="row" className="mono">
                  <a href={fragmentOf({ kind: 'key', key }, query)}>{escaped(key)}</a>
                </th>
                {page.columns.map((column) => {
                  const cell = cellOf(row, column)
                  return (
                    <td key={column} className={cell?.isText ? undefined : 'mono soft'}>
                      {cell?.shown}
                    </td>
                  )
                })}
              </tr>
            )
          })}
        </tbody>
      </table>
    </Scroller>
  )
}
