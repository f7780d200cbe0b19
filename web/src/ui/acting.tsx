// Decides which operator actions the page offers, and opens their dialog.

import { createContext, type ReactNode, useContext, useEffect, useMemo, useRef, useState } from 'react'
import type { Given, Kind } from '../model/actions'
import { ActionDialog } from './ActionDialog'
import { useKnown } from './store'
import { useUser } from './user'

type Open = (kind: Kind, given?: Given) => void

const Context = createContext<Open | null>(null)

/** Returns a function that opens the dialog for an action, or null if the node accepts none from this user and browser. */
export function useActing(): Open | null {
  return useContext(Context)
}

export function Acting({ children }: { children: ReactNode }) {
  const [asked, setAsked] = useState<{ kind: Kind; given: Given } | null>(null)
  const now = useKnown((state) => state.cluster)
  const user = useUser()
  const mayAct = user !== null && user.operate && user.actions === true
  const open = useMemo((): Open | null => (mayAct ? (kind, given = {}) => setAsked({ kind, given }) : null), [mayAct])
  const canShow = mayAct && now !== null
  if (asked !== null && !canShow) setAsked(null) // the login has ended, so the dialog must not cover the login form
  useFocusBack(asked !== null)
  return (
    <Context.Provider value={open}>
      {children}
      {asked !== null && canShow && <ActionDialog {...asked} now={now} close={() => setAsked(null)} />}
    </Context.Provider>
  )
}

/**
 * Restores keyboard focus after the dialog closes. By default the dialog would focus the menu item that opened it,
 * which no longer exists.
 */
function useFocusBack(open: boolean): void {
  const last = useRef<HTMLElement | null>(null)
  useEffect(() => {
    const note = (event: FocusEvent) => {
      if (event.target instanceof HTMLElement && event.target.closest('.popover, .overlay') === null) last.current = event.target
    }
    document.addEventListener('focusin', note)
    return () => document.removeEventListener('focusin', note)
  }, [])
  useEffect(() => {
    if (open) return
    let frame = requestAnimationFrame(function look() {
      if (document.querySelector('.overlay, .popover') !== null) frame = requestAnimationFrame(look)
      else if (document.activeElement === document.body) last.current?.focus()
    })
    return () => cancelAnimationFrame(frame)
  }, [open])
}
