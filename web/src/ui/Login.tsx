import { type FormEvent, useEffect, useRef, useState, useSyncExternalStore } from 'react'
import { Button } from 'react-aria-components'
import { LOGGED_IN, Refused } from '../api/http'
import * as api from '../api/login'
import { absentOwner, ANONYMOUS, type Reason } from '../model/session'
import { useAction } from './action'
import { ActionButton } from './ActionButton'
import { cell } from './cell'
import { Field } from './fields'
import { Mark, Panel } from './parts'
import { ifDropped } from './unsaved'
import { leaveLogin, logIn, logOut, requestLogin, useSession } from './user'

const REASONS: Record<Reason, string> = {
  required: 'This cluster requires authentication.',
  ended: 'Your session has ended. That happens after 12 hours, when the node restarts, and when your credentials change or expire.',
  'logged-out': 'You have logged out.',
  replaced: 'Another user has logged in from this browser.',
  requested: 'Log in to use your own permissions.',
}

/** The login form, which covers the view until the user logs in. */
export function Login({ reason }: { reason: Reason }) {
  const session = useSession()
  const { current } = session
  const absent = absentOwner(session)
  const [name, setName] = useState('')
  const [secret, setSecret] = useState('')
  const [busy, setBusy] = useState(false)
  const [refused, setRefused] = useState<{ name: string; secret: string; words: string } | null>(null)
  const form = useRef<HTMLFormElement>(null)
  useEffect(() => {
    form.current?.querySelector('input')?.focus()
    return () => document.getElementById('main')?.focus({ preventScroll: true })
  }, [])

  const submit = async (event: FormEvent) => {
    event.preventDefault()
    if (busy) return
    setBusy(true)
    setRefused(null)
    try {
      await logIn(name.trim(), secret)
      setSecret('')
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      setRefused({ name, secret, words: error.status === 0 ? 'The node did not respond.' : error.message })
    } finally {
      setBusy(false)
    }
  }
  return (
    <Panel title="Log in" id="login" className="login">
      <form ref={form} onSubmit={(event) => void submit(event)}>
        <p className="soft">{REASONS[reason]}</p>
        {absent !== null && absent !== ANONYMOUS && <p className="break">This tab has unsaved changes. Log in as {absent} to continue editing.</p>}
        <Field label="Username" value={name} onChange={setName} />
        <Field label="Password or token" type="password" value={secret} onChange={setSecret} />
        {refused?.name === name && refused.secret === secret && (
          <p className="refused" role="alert">
            <Mark tone="bad" /> {refused.words}
          </p>
        )}
        <div className="buttons">
          {current !== null && (
            <Button className="button named" onPress={absent === null ? leaveLogin : () => ifDropped(leaveLogin)}>
              <span>{current.name === ANONYMOUS ? 'Continue without logging in' : `Continue as ${current.name}`}</span>
            </Button>
          )}
          <Button type="submit" className="button primary" isDisabled={name.trim() === '' || secret === ''}>
            {busy ? 'Working…' : 'Log in'}
          </Button>
        </div>
      </form>
    </Panel>
  )
}

/** Offers to log out, or to log in if that could give the user more permissions. */
export function LoginButton() {
  const { current, reason } = useSession()
  if (current === null) return null
  if (current.name === api.user()) {
    return (
      <Button className="button named" onPress={() => ifDropped(() => void logOutOrWarn())}>
        <span>
          Log out <span className="user-name">{current.name}</span>
        </span>
      </Button>
    )
  }
  const hasNoUsers = current.name === ANONYMOUS && current.operate
  if (reason !== null || hasNoUsers) return null
  return (
    <Button className="button" onPress={requestLogin}>
      Log in
    </Button>
  )
}

const isUnconfirmed = cell(false)
window.addEventListener(LOGGED_IN, () => api.user() !== null && isUnconfirmed.set(false)) // a login ends the previous session

async function logOutOrWarn(): Promise<void> {
  try {
    await logOut()
  } catch (error) {
    if (!(error instanceof Refused)) throw error
    isUnconfirmed.set(true)
  }
}

/** Stays until the node has ended the session that a failed logout left behind. */
export function LogoutBanner() {
  const isShown = useSyncExternalStore(isUnconfirmed.subscribe, isUnconfirmed.get)
  const { busy, outcome, run } = useAction(null)
  if (!isShown) return null
  const retry = async () => {
    await api.logout()
    isUnconfirmed.set(false)
    return null
  }
  return (
    <div className="banner banner-bad" role="alert">
      <Mark tone="bad" />
      <div>
        <p>
          <strong>The node did not confirm the logout.</strong> This browser can no longer use your permissions, but its cookie can still read the
          cluster’s status.{' '}
          <ActionButton className="button" isReady={!busy} onPress={() => run(retry)}>
            Log out again
          </ActionButton>
        </p>
        {outcome !== null && <p>{outcome.words}</p>}
      </div>
    </div>
  )
}
