import { narrowed, readablePrefixes } from '../model/permissions'
import { queryOf } from '../model/records'
import { selectionOf } from '../model/selection'
import { useChanges } from './heard'
import { KeyBrowser } from './KeyBrowser'
import { KeyPanel } from './KeyPanel'
import { Panel } from './parts'
import { NoPrefixes } from './Prefixes'
import { Records } from './Records'
import { useUser } from './user'
import { useAddress, useOpen } from './views'

/** A list of keys or a table of records, beside the open key. The list starts at the first prefix that the user may read. */
export function Keys() {
  const user = useUser()
  const readable = user === null ? [] : readablePrefixes(user)
  const query = useAddress(queryOf)
  const selection = useAddress((parameters) => {
    const asked = selectionOf(parameters)
    return { ...asked, prefix: narrowed(asked.prefix, readable) }
  })
  const changes = useChanges(readable.length === 0 ? null : (query ?? selection).prefix)
  const shown = useOpen()
  const hasPanel = query === null || shown.kind !== 'nothing' // the table has the whole width until a key is opened
  // The panel keeps its place in the tree whatever is listed, so that its editor keeps unsaved text.
  return (
    <>
      <h1 className="unseen">Keys</h1>
      <div className={hasPanel ? 'keys-view' : undefined}>
        {user === null || readable.length === 0 ? (
          <Panel title="Keys" id="keys">
            {user === null ? <p className="soft">Loading…</p> : <NoPrefixes />}
          </Panel>
        ) : query === null ? (
          <KeyBrowser user={user} selection={selection} changes={changes} />
        ) : (
          <Records query={query} changes={changes} />
        )}
        {hasPanel && <KeyPanel shown={shown} heard={changes.heard} changed={changes.reload} />}
      </div>
    </>
  )
}
