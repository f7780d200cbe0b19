// Navigation, with a guard against losing unsaved edits.
//
// The view follows the URL fragment. If there are unsaved edits, the view does not change until the user responds to a
// confirmation dialog. Keeping the edits restores the previous URL; discarding them completes the navigation.

import { useMemo, useSyncExternalStore } from 'react'
import { fragmentOf, type Open, openOf, queryOf, queryPartOf, type ViewName, viewOf } from '../model/places'
import type { RecordQuery } from '../model/records'
import { ifDropped } from './unsaved'

let place = window.location.hash
const readers = new Set<() => void>()

function told(): void {
  for (const read of readers) read()
}

function subscribe(read: () => void): () => void {
  readers.add(read)
  return () => readers.delete(read)
}

function arrived(): void {
  place = window.location.hash
  told()
}

window.addEventListener('hashchange', () => {
  if (window.location.hash === place) return
  ifDropped(arrived, () => window.history.pushState(null, '', place === '' ? '#/' : place))
})

export function usePlace(): string {
  return useSyncExternalStore(subscribe, () => place)
}

export function useView(): ViewName {
  return viewOf(usePlace())
}

export function useOpen(): Open {
  const fragment = usePlace()
  return useMemo(() => openOf(fragment), [fragment])
}

/** Returns the query for records. Its identity does not change when a key is opened. */
export function useRecordQuery(): RecordQuery | null {
  const part = queryPartOf(usePlace())
  return useMemo(() => queryOf(part), [part])
}

export function showRecords(query: RecordQuery): void {
  window.location.hash = fragmentOf({ kind: 'nothing' }, query)
}

/** Opens a key. Each key has its own URL, so the browser's Back button works. */
export function open(what: Open): void {
  window.location.hash = fragmentOf(what) + queryPartOf(place)
}

/**
 * Navigates away from a saved or deleted item and replaces its history entry. Does nothing if the user has already
 * navigated elsewhere.
 */
export function openInstead(what: Open, from: Open): void {
  if (place !== fragmentOf(from) + queryPartOf(place)) return
  window.history.replaceState(null, '', fragmentOf(what) + queryPartOf(place))
  arrived()
}
