// Asks before unsaved text is dropped. Every field that holds such text calls `useUnsaved`.

import { useEffect, useSyncExternalStore } from 'react'
import { Button, Dialog, Heading, Modal, ModalOverlay } from 'react-aria-components'
import { ActionButton } from './ActionButton'
import { cell } from './cell'
import { useDeliberate } from './deliberate'

type Question = { drop: () => void; keep: () => void }

const holders = new Set<object>()
const question = cell<Question | null>(null)

window.addEventListener('beforeunload', (event) => {
  if (hasUnsaved()) event.preventDefault()
})

/** Registers whether the component has unsaved text. */
export function useUnsaved(hasText: boolean): void {
  useEffect(() => {
    if (!hasText) return
    const holder = {}
    holders.add(holder)
    return () => void holders.delete(holder)
  }, [hasText])
}

export function hasUnsaved(): boolean {
  return holders.size > 0
}

/** Runs `drop`, an action that discards unsaved text. If there is any, asks for confirmation first. */
export function ifDropped(drop: () => void, keep: () => void = () => undefined): void {
  if (hasUnsaved()) question.set({ drop, keep })
  else drop()
}

export function UnsavedQuestion() {
  const asked = useSyncExternalStore(question.subscribe, question.get)
  return asked && <QuestionDialog {...asked} />
}

function QuestionDialog({ drop, keep }: Question) {
  const isArmed = useDeliberate('discard')
  const answer = (next: () => void) => () => {
    question.set(null)
    next()
  }
  return (
    <ModalOverlay className="overlay" isOpen onOpenChange={answer(keep)}>
      <Modal className="modal">
        <Dialog className="dialog" role="alertdialog">
          <Heading slot="title">You have unsaved changes</Heading>
          <p>If you continue, your changes will be lost.</p>
          <div className="buttons">
            <ActionButton className="button danger" isReady={isArmed} onPress={answer(drop)}>
              Discard changes
            </ActionButton>
            <Button className="button primary" autoFocus onPress={answer(keep)}>
              Keep editing
            </Button>
          </div>
        </Dialog>
      </Modal>
    </ModalOverlay>
  )
}
