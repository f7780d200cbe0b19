import { useCallback, useEffect, useState } from 'react'
import { Button } from 'react-aria-components'
import * as files from '../api/files'
import { Refused } from '../api/http'
import { user } from '../api/login'
import { escaped } from '../model/bytes'
import { bytes as size } from '../model/format'
import type { Heard } from '../model/news'
import { ConfirmDelete } from './ConfirmDelete'
import { Panel } from './parts'
import { OutcomeView, useWrite } from './writing'

const BLOB_KEPT_MS = 60_000 // long enough for the browser to start saving it

type FileProps = { name: Uint8Array; heard: Heard; gone: () => void }

/** Shows a key that holds a file, and offers to download or delete it. */
export function FileView({ name, heard, gone }: FileProps) {
  const [file, setFile] = useState<files.FileInfo | null>(null)
  const [downloading, setDownloading] = useState(false)
  const { busy, outcome, write, say } = useWrite()
  const title = escaped(name)
  const saveAs = new TextDecoder().decode(name).split('/').findLast((part) => part !== '') ?? 'download'

  const load = useCallback(async () => {
    try {
      setFile(await files.stat(name))
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      say({ tone: 'bad', words: error.message, again: () => void load() })
    }
  }, [name, say])
  useEffect(() => void load(), [load])
  useEffect(() => {
    if (heard.keys.has(title)) void load()
  }, [heard, load, title])

  // A link lets the browser stream the file to disk, but it cannot carry the header that a login requires.
  const fetchAndSave = async () => {
    setDownloading(true)
    say(null)
    try {
      const href = URL.createObjectURL(await files.content(name))
      Object.assign(document.createElement('a'), { href, download: saveAs }).click()
      setTimeout(() => URL.revokeObjectURL(href), BLOB_KEPT_MS)
    } catch (error) {
      if (!(error instanceof Refused)) throw error
      say({ tone: 'bad', words: `Download failed: ${error.message}` })
    } finally {
      setDownloading(false)
    }
  }
  const remove = (shown: files.FileInfo) =>
    write(async () => {
      await files.remove(name, shown)
      gone()
      return 'Deleted.'
    })

  return (
    <Panel title={title} id="key" className="key-panel">
      {file !== null && (
        <>
          <dl className="facts">
            <div>
              <dt>Size</dt>
              <dd>{size(file.size)}</dd>
            </div>
            <div>
              <dt>Modified</dt>
              <dd>{file.modified.toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'medium' })}</dd>
            </div>
          </dl>
          <p className="soft">
            This key holds a file. To replace it, use <code>shardkv files put</code>.
          </p>
          <div className="buttons">
            <ConfirmDelete title={title} remove={() => remove(file)}>
              The file is deleted unless another client has replaced it.
            </ConfirmDelete>
            <span className="spring" />
            {user() === null ? (
              // Over plain HTTP the node recognizes its own page by the Referer header.
              <a className="button primary" href={files.urlOf(name)} download={saveAs} referrerPolicy="same-origin">
                Download
              </a>
            ) : (
              <Button className="button primary" isDisabled={downloading} onPress={() => void fetchAndSave()}>
                {downloading ? 'Downloading…' : 'Download'}
              </Button>
            )}
          </div>
        </>
      )}
      <OutcomeView outcome={outcome} busy={busy} />
    </Panel>
  )
}
