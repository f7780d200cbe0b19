import { useState } from 'react'
import * as files from '../api/files'
import { Refused } from '../api/http'
import { user } from '../api/login'
import { ActionButton } from './ActionButton'
import { notify } from './Notice'

const BLOB_KEPT_MS = 60_000 // long enough for the browser to start saving it

/** Downloads the file that a key holds. */
export function Download({ name }: { name: Uint8Array }) {
  const [busy, setBusy] = useState(false)
  const download = async () => {
    setBusy(true)
    try {
      const href = await linkTo(name)
      const saveAs = new TextDecoder().decode(name).split('/').findLast((part) => part !== '') ?? 'download'
      // Over plain HTTP the node recognizes its own page by the Referer header.
      Object.assign(document.createElement('a'), { href, download: saveAs, referrerPolicy: 'same-origin' }).click()
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      notify({ tone: 'bad', words: `Download failed: ${error.message}` })
    } finally {
      setBusy(false)
    }
  }
  return (
    <div className="buttons">
      <ActionButton className="button primary" isReady={!busy} onPress={() => void download()}>
        {busy ? 'Downloading…' : 'Download'}
      </ActionButton>
    </div>
  )
}

/** The node's own URL lets the browser stream the file to disk, but it cannot carry the header that a login requires. */
async function linkTo(name: Uint8Array): Promise<string> {
  if (user() === null) {
    if ((await files.stat(name)) === null) throw new Refused(404, 'key-not-found', 'the file has expired or was deleted.', 'not-done')
    return files.urlOf(name)
  }
  const href = URL.createObjectURL(await files.content(name))
  setTimeout(() => URL.revokeObjectURL(href), BLOB_KEPT_MS)
  return href
}
