// The one dialog that confirms an action. It stays open until it can say what happened.

import { type FormEvent, type ReactNode, useEffect, useRef, useState } from 'react'
import { Dialog, Heading, Modal, ModalOverlay } from 'react-aria-components'
import { type Outcome, OutcomeView, useAction } from './action'
import { ActionButton } from './ActionButton'
import { useDeliberate } from './deliberate'
import { notify } from './Notice'
import { useSession } from './user'

/** What a long action uses to show its progress, and to learn that the user has pressed Stop. */
export type Progress = { stop: AbortSignal; report: (words: string) => void }

type Props = {
  title: string
  verb: string
  /** Identifies what the dialog would submit. When it changes, an old error goes and the button waits for a pause. */
  input?: string
  isDanger?: boolean
  isDisabled?: boolean
  /** The action reports progress and can be stopped. Its result then stays in the dialog instead of becoming a notice. */
  isStoppable?: boolean
  role?: 'dialog' | 'alertdialog'
  /** Makes the request, and returns a sentence that says what it did. It throws `Refused` if it fails. */
  send: (progress: Progress) => Promise<string>
  close: () => void
  children: ReactNode
}

/** The dialog is open while it is mounted. */
export function Confirm({ title, verb, input = verb, isDanger, isDisabled, isStoppable, role = 'alertdialog', send, close, children }: Props) {
  const { busy, outcome, run } = useAction(input)
  const [progress, setProgress] = useState<string | null>(null)
  const stopper = useRef<AbortController | null>(null)
  useEffect(() => () => stopper.current?.abort(), [])
  const [isStopped, setStopped] = useState(false) // the dialog can be closed, and the result then becomes a notice
  const stage = busy ? (isStopped ? 'stopping' : 'running') : outcome?.tone === 'good' ? 'done' : 'asking'
  const isArmed = useDeliberate(`${stage} ${input}`)
  const isCovered = useSession().reason !== null // by the login form
  const isReady = stage === 'asking' && !isDisabled && isArmed

  const submit = (event: FormEvent) => {
    event.preventDefault()
    event.stopPropagation() // React bubbles events out of a portal, into a form that may contain this component
    if (!isReady) return
    stopper.current = new AbortController()
    const stop = stopper.current.signal
    stop.addEventListener('abort', () => setStopped(true))
    setStopped(false)
    setProgress(null)
    run(async () => {
      const words = await send({ stop, report: setProgress })
      if (isStoppable) return words
      notify({ tone: 'good', words })
      close()
      return null
    })
  }

  return (
    <ModalOverlay className="overlay" isOpen={!isCovered} onOpenChange={close} isKeyboardDismissDisabled={stage === 'running'}>
      <Modal className="modal">
        <Dialog className="dialog" role={role}>
          <form onSubmit={submit}>
            <Heading slot="title">{title}</Heading>
            <fieldset disabled={stage !== 'asking'}>{children}</fieldset>
            {busy && progress !== null ? <p role="status">{progress}</p> : <OutcomeView outcome={withoutRetry(outcome)} busy={busy} />}
            {busy && !isStoppable && <p className="soft small">The request has been sent, and can no longer be canceled.</p>}
            <div className="buttons">
              <ActionButton
                className="button"
                isReady={stage === 'asking' || (isArmed && (isStoppable === true || !busy))}
                onPress={stage === 'running' ? () => stopper.current?.abort() : close}
              >
                {stage === 'running' && isStoppable ? 'Stop' : outcome === null && stage !== 'stopping' ? 'Cancel' : 'Close'}
              </ActionButton>
              {stage !== 'done' && (
                <ActionButton type="submit" className={isDanger ? 'button danger' : 'button primary'} isReady={isReady}>
                  {verb}
                </ActionButton>
              )}
            </div>
          </form>
        </Dialog>
      </Modal>
    </ModalOverlay>
  )
}

/** The dialog's own button repeats the request, with what the dialog shows by then. */
function withoutRetry(outcome: Outcome | null): Outcome | null {
  return outcome && { tone: outcome.tone, words: outcome.words }
}
