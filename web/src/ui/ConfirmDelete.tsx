import type { ReactNode } from 'react'
import { Button, Dialog, DialogTrigger, Heading, Modal, ModalOverlay } from 'react-aria-components'

/** A delete button that asks for confirmation. The children describe the consequences. */
export function ConfirmDelete({ title, remove, children }: { title: string; remove: () => void; children: ReactNode }) {
  return (
    <DialogTrigger>
      <Button className="button danger quiet">Delete…</Button>
      <ModalOverlay className="overlay" isDismissable>
        <Modal className="modal">
          <Dialog className="dialog" role="alertdialog">
            {({ close }) => (
              <>
                <Heading slot="title">Delete this key?</Heading>
                <p className="mono break">{title}</p>
                <p>{children}</p>
                <div className="buttons">
                  <Button className="button" onPress={close}>
                    Cancel
                  </Button>
                  <Button className="button danger" onPress={() => { close(); remove() }}>
                    Delete key
                  </Button>
                </div>
              </>
            )}
          </Dialog>
        </Modal>
      </ModalOverlay>
    </DialogTrigger>
  )
}
