// Navigation, with a guard against losing unsaved text. Every screen keeps its position in the address through this module.
//
// A navigation that would close an editor with unsaved text waits for the user's answer. The page's own links ask before
// they change the history. Back, Forward and an edited address have already changed it, so declining moves back to the
// entry that is shown. For that, each entry's state holds its index.

import { useMemo, useState, useSyncExternalStore } from 'react'
import { fragmentOf, hasSamePanel, type Open, type Place, placeOf, type ViewName } from '../model/places'
import { cell } from './cell'
import { ifDropped } from './unsaved'

const shown = cell(placeOf(location.hash))
let shownIndex = entryIndex() ?? 0
history.replaceState({ index: shownIndex }, '')

function entryIndex(): number | undefined {
  return (history.state as { index: number } | null)?.index
}

/** Shows the current history entry. */
function arrive(): void {
  const [from, to] = [shown.get(), placeOf(location.hash)]
  shownIndex = entryIndex() ?? shownIndex
  shown.set(hasSamePanel(from, to) ? { ...to, open: from.open } : to)
}

/** Shows an entry that has just been added. For an older one, the browser restores the scroll position. */
function arriveAtNew(): void {
  if (placeOf(location.hash).view !== shown.get().view) window.scrollTo(0, 0)
  arrive()
}

function guarded(to: Place, proceed: () => void, stay?: () => void): void {
  if (hasSamePanel(shown.get(), to)) proceed()
  else ifDropped(proceed, stay)
}

function go(to: Place): void {
  if (fragmentOf(to) === fragmentOf(shown.get())) return
  guarded(to, () => {
    history.pushState({ index: shownIndex + 1 }, '', fragmentOf(to))
    arriveAtNew()
  })
}

function replace(to: Place): void {
  if (entryIndex() !== shownIndex) return // the user is being asked about leaving this entry
  history.replaceState({ index: shownIndex }, '', fragmentOf(to))
  arrive()
}

window.addEventListener('popstate', () => {
  const isNew = entryIndex() === undefined
  if (isNew) history.replaceState({ index: shownIndex + 1 }, '')
  guarded(placeOf(location.hash), isNew ? arriveAtNew : arrive, () => {
    const distance = shownIndex - (entryIndex() ?? shownIndex)
    if (distance !== 0) history.go(distance) // a distance of 0 would reload the page
  })
})

window.addEventListener('click', (event) => {
  const link = event.target instanceof Element ? event.target.closest('a[href^="#/"]') : null
  if (link === null || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return
  event.preventDefault()
  go(placeOf(link.getAttribute('href')!))
})

export function usePlace(): Place {
  return useSyncExternalStore(shown.subscribe, shown.get)
}

export function useView(): ViewName {
  return useSyncExternalStore(shown.subscribe, () => shown.get().view)
}

/** Returns what is open next to the key list. Its identity does not change with the parameters. */
export function useOpen(): Open {
  return useSyncExternalStore(shown.subscribe, () => shown.get().open)
}

/** Reads a screen's settings, which must be JSON data, from the address. Their identity changes only if they do. */
export function useAddress<T>(read: (parameters: URLSearchParams) => T): T {
  const json = JSON.stringify(read(usePlace().parameters))
  return useMemo(() => JSON.parse(json) as T, [json])
}

/** Holds what the user has typed into a form of such settings. It starts over when they change, such as after Back. */
export function useTyped<T>(settings: T): [T, (typed: T) => void] {
  const [state, setState] = useState({ settings, typed: settings })
  if (state.settings !== settings) setState({ settings, typed: settings })
  return [state.typed, (typed) => setState({ settings, typed })]
}

/** Replaces the view's parameters in a new history entry. The open key stays open. */
export function show(parameters: URLSearchParams): void {
  go({ ...shown.get(), parameters })
}

/** Like `show`, but adds no history entry. It suits a filter that changes with each keystroke. */
export function showInstead(parameters: URLSearchParams): void {
  replace({ ...shown.get(), parameters })
}

/** Goes to the overview without asking, and replaces the current address, which may name a key. */
export function startOver(): void {
  history.replaceState({ index: shownIndex }, '', '#/')
  arrive()
}

/** Opens a key beside the current listing. */
export function open(what: Open): void {
  go({ ...shown.get(), open: what })
}

/**
 * Navigates away from a saved or deleted item and replaces its history entry. Does nothing if the user has already
 * navigated elsewhere.
 */
export function openInstead(what: Open, from: Open): void {
  const place = shown.get()
  if (hasSamePanel(place, { ...place, view: 'keys', open: from })) replace({ ...place, open: what })
}
