import { useState } from 'react'
import { Button } from 'react-aria-components'
import { plural, timeOfDay } from '../model/format'
import { type Load, ReportError, useReport } from './report'

type Props = { noun: string; load: Load<number>; isDisabled: boolean; onCount: () => void }

/**
 * Counts on request only, because a count scans all keys that it includes, and says when it counted.
 *
 * Give it a React `key` that identifies what is counted, so that the result goes away when that changes.
 */
export function Count({ noun, load, isDisabled, onCount }: Props) {
  const [asked, setAsked] = useState<Load<number> | null>(null)
  const report = useReport(asked)
  const { value, at, error } = report
  const isBusy = asked !== null && value === null && error === null
  const count = () => {
    onCount()
    setAsked(() => (signal: AbortSignal) => load(signal))
  }
  return (
    <>
      <Button className="button" isDisabled={isDisabled} onPress={count}>
        Count
      </Button>
      <span className="soft small" aria-live="polite">
        {isBusy && 'Counting…'}
        {value !== null && at !== null && `${plural(value, noun)} in total at ${timeOfDay(at.toISOString())}`}
      </span>
      <ReportError report={report} />
    </>
  )
}
