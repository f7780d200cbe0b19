import { type FormEvent, useCallback } from 'react'
import { Button } from 'react-aria-components'
import { keyOf } from '../api/keys'
import * as records from '../api/records'
import { bytesOf, complaint, escaped } from '../model/bytes'
import { plural } from '../model/format'
import { fragmentOf, parametersOf } from '../model/places'
import { cellOf, queryParameters, type RecordPage, type RecordQuery } from '../model/records'
import { Count } from './Count'
import { Field } from './fields'
import type { Changes } from './heard'
import { Pages } from './Pages'
import { Mark, Panel, Scroller } from './parts'
import { open, show, usePlace, useTyped } from './views'

const OPERATORS = 'The field needs an index, and may end in __gt, __gte, __lt, __lte, __startswith, __contains or __in.'

type Props = { query: RecordQuery; changes: Changes }

/** A query and its records. */
export function Records({ query, changes }: Props) {
  const keyList = fragmentOf({ ...usePlace(), parameters: parametersOf({ prefix: query.prefix }) })
  const read = useCallback((token: string | null, signal: AbortSignal) => records.page(query, token, signal), [query])
  return (
    <Panel title="Records" id="keys" aside={<a href={keyList}>List keys</a>}>
      <QueryForm query={query} changes={changes} />
      <Pages read={read} changes={changes.total} noun="records" sizeOf={(page) => (page.records.length === 0 ? null : plural(page.records.length, 'record'))}>
        {(page) => (
          <>
            {page.missing_columns.length > 0 && (
              <p className="warning break" role="alert">
                <Mark tone="warn" /> No record on this page has the field {page.missing_columns.join(' or ')}.
              </p>
            )}
            {page.records.length > 0 && <RecordTable page={page} />}
          </>
        )}
      </Pages>
    </Panel>
  )
}

function QueryForm({ query, changes }: Props) {
  const [typed, setTyped] = useTyped(query)
  const conditions = typed.where.length > 0 ? typed.where : ['']
  const wrong = complaint(typed.prefix)
  const wanted = queryParameters(typed)
  const isListed = String(wanted) === String(queryParameters(query))
  const submit = (event: FormEvent) => {
    event.preventDefault()
    if (wrong !== null) return
    show(wanted)
    if (isListed) changes.reload()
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
        <Count
          key={`${changes.reloads} ${wanted}`}
          noun="record"
          load={(signal) => records.count(typed, signal)}
          isDisabled={wrong !== null}
          onCount={() => isListed || show(wanted)}
        />
      </div>
    </form>
  )
}

function RecordTable({ page }: { page: RecordPage }) {
  const place = usePlace()
  const shown = place.open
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
                  <a href={fragmentOf({ ...place, open: { kind: 'key', key } })}>{escaped(key)}</a>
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
