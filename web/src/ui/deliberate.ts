// Keeps a repeated click or key press from triggering an action that the first one has only just revealed.

import { useEffect, useState } from 'react'

const QUIET_MS = 500 // the default limit for a double click on most systems

/**
 * Returns whether a button may be pressed. It is false after the button appears and whenever its `meaning` changes,
 * until the user has paused. Clicking on, or holding a key down, therefore never reaches the button.
 */
export function useDeliberate(meaning: string): boolean {
  const [armed, setArmed] = useState<string | null>(null)
  useEffect(() => {
    const listening = new AbortController()
    let timer: number | undefined
    const wait = () => {
      clearTimeout(timer)
      timer = window.setTimeout(() => {
        listening.abort()
        setArmed(meaning)
      }, QUIET_MS)
    }
    const options = { capture: true, signal: listening.signal }
    window.addEventListener('pointerdown', wait, options)
    window.addEventListener('keydown', (event) => (event.key === 'Enter' || event.key === ' ') && wait(), options)
    wait()
    return () => {
      listening.abort()
      clearTimeout(timer)
      setArmed(null)
    }
  }, [meaning])
  return armed === meaning
}
