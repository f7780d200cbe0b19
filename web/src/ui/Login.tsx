import { type FormEvent, useState } from 'react'
import { Button } from 'react-aria-components'
import { login } from '../api/login'
import { Refused } from '../api/http'
import { Field } from './fields'
import { Mark, Panel } from './parts'

/** The login form, which replaces the current view until the user logs in. */
export function Login() {
  const [name, setName] = useState('')
  const [secret, setSecret] = useState('')
  const [busy, setBusy] = useState(false)
  const [refused, setRefused] = useState<Refused | null>(null)
  const submit = async (event: FormEvent) => {
    event.preventDefault()
    if (busy) return
    setBusy(true)
    setRefused(null)
    try {
      await login(name.trim(), secret)
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      setRefused(error)
      setBusy(false)
    }
  }
  return (
    <Panel title="Log in" id="login" className="key-panel">
      <form onSubmit={(event) => void submit(event)}>
        <p className="soft">This cluster requires authentication.</p>
        <Field label="Username" value={name} onChange={setName} />
        <Field label="Password or token" type="password" value={secret} onChange={setSecret} />
        {refused !== null && (
          <p className="refused" role="alert">
            <Mark tone="bad" /> {refused.message}
          </p>
        )}
        <div className="buttons">
          <Button type="submit" className="button primary" isDisabled={name.trim() === '' || secret === ''}>
            {busy ? 'Working…' : 'Log in'}
          </Button>
        </div>
      </form>
    </Panel>
  )
}
