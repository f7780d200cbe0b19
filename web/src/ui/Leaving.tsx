import { Button, Dialog, Heading, Modal, ModalOverlay } from 'react-aria-components'
import { useQuestion } from './views'

/** Asks for confirmation before unsaved edits are discarded. */
export function Leaving() {
  const question = useQuestion()
  return (
    <ModalOverlay className="overlay" isOpen={question !== null} onOpenChange={(open) => !open && question?.keep()} isDismissable>
      <Modal className="modal">
        <Dialog className="dialog" role="alertdialog">
          <Heading slot="title">You have unsaved changes</Heading>
          <p>If you continue, your changes will be lost.</p>
          <div className="buttons">
            <Button className="button danger" onPress={() => question?.drop()}>
              Discard changes
            </Button>
            <Button className="button primary" autoFocus onPress={() => question?.keep()}>
              Keep editing
            </Button>
          </div>
        </Dialog>
      </Modal>
    </ModalOverlay>
  )
}
