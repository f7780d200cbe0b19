// Pages through keys or records, and keeps the page that is shown current.

import { Fragment, type ReactNode, useCallback, useEffect, useMemo, useRef, useState } from 'react'
import { Cursors, type Paged, type Position, positionOf, withPosition } from '../model/paging'
import { ActionButton } from './ActionButton'
import { ReportError, useReport } from './report'
import { show, useAddress, usePlace } from './views'

const POLL_MS = 3000 // a watch is not always available, and a poll also notices that the node has stopped responding

type Props<P> = {
  /** Reads one page. Its identity stands for the listing. */
  read: (token: string | null, signal: AbortSignal) => Promise<P>
  /** The page is read again whenever this number changes. */
  changes: number
  /** What is listed, in the plural. */
  noun: string
  /** Returns the size of a page in words, or null if it is empty. */
  sizeOf: (page: P) => string | null
  children: (page: P) => ReactNode
}

export function Pages<P extends Paged>({ read, changes, noun, sizeOf, children }: Props<P>) {
  const { parameters } = usePlace()
  const position = useAddress(positionOf)
  const cursors = useMemo(() => new Cursors(), [read])
  const load = useCallback((signal: AbortSignal) => cursors.load(position, (token) => read(token, signal)), [cursors, position, read])
  const report = useReport(load, POLL_MS)
  const { value, error, refresh } = report
  useEffect(() => {
    if (changes > 0) void refresh()
  }, [changes, refresh])

  // While the next page loads, its space stays reserved, so that the buttons do not move under the pointer.
  const rows = useRef<HTMLDivElement>(null)
  const [height, setHeight] = useState(0)
  const turn = (to: Position) => {
    setHeight(rows.current!.offsetHeight)
    rows.current!.scrollIntoView({ block: 'nearest' })
    show(withPosition(parameters, to))
  }

  const isLoading = value === null && error === null
  const number = value?.number ?? position.number
  const next = value?.page.token ?? null
  const size = value && sizeOf(value.page)
  const status = size !== null ? `Page ${number}, ${size}` : number === 1 && next === null ? `No matching ${noun}` : `Page ${number}, no ${noun}`
  return (
    <>
      <ReportError report={report} />
      <div ref={rows} className={error === null ? undefined : 'stale'} style={isLoading ? { height } : undefined}>
        {value !== null && <Fragment key={number}>{children(value.page)}</Fragment>}
      </div>
      <div className="pager">
        <ActionButton className="button" isReady={number > 1} onPress={() => turn(cursors.at(number - 1))}>
          Previous
        </ActionButton>
        <span className="soft small" role="status">
          {isLoading ? 'Loading…' : value !== null && status}
        </span>
        <ActionButton className="button" isReady={next !== null} onPress={() => turn({ number: number + 1, token: next })}>
          Next
        </ActionButton>
      </div>
    </>
  )
}
