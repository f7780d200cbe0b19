import { useEffect, useRef, useState } from 'react'
import { textOf, weightOf } from '../model/log'
import { useKnown } from './store'

/** Announces failures, recoveries and completed migrations to screen readers. */
export function Announcer() {
  const events = useKnown((state) => state.events)
  const { past, ended } = useKnown((state) => state.moves)
  const [words, setWords] = useState('')
  const told = useRef<{ at: string; moves: number } | null>(null)

  useEffect(() => {
    const last = events[events.length - 1]
    if (told.current === null) {
      if (last !== undefined) told.current = { at: last.at, moves: ended } // do not announce earlier events
      return
    }
    const { at } = told.current
    const news = events.filter((event) => event.at > at && weightOf(event) !== 'plain').map(textOf)
    const recent = past.slice(Math.max(0, past.length - (ended - told.current.moves)))
    const done = recent.filter((move) => !move.isSuperseded).map((move) => `Shard ${move.shard} is served by group ${move.to}`)
    told.current = { at: last?.at ?? at, moves: ended }
    const all = [...news, ...done]
    if (all.length > 0) setWords(all.slice(-4).join('. '))
  }, [events, past, ended])

  return (
    <div className="unseen" role="status" aria-label="Notifications">
      {words}
    </div>
  )
}
