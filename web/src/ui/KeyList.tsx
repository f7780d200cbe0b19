import { ListBox, ListBoxItem } from 'react-aria-components'
import type { Page } from '../api/keys'
import { escaped } from '../model/bytes'
import { shardOf } from '../model/routing'
import { shardsOf } from '../model/state'
import { GroupName } from './parts'
import { useKnown } from './store'
import { open, useOpen } from './views'

type Props = { page: Page; heard: ReadonlySet<string>; enter: (prefix: string) => void }

/** One page of keys. `heard` holds the keys that have just changed, and `enter` lists a common prefix. */
export function KeyList({ page, heard, enter }: Props) {
  const shown = useOpen()
  const shards = useKnown(shardsOf)
  const rows = page.rows.map((row) => ({ id: escaped(row.key), ...row }))
  return (
    <ListBox
      className="key-list"
      aria-label="Matching keys"
      selectionMode="single"
      disallowEmptySelection // or a double click would open a key and close it again
      selectedKeys={rows.filter((row) => !row.isPrefix && shown.kind === 'key' && row.id === escaped(shown.key)).map((row) => row.id)}
      onSelectionChange={(chosen) => {
        const row = chosen === 'all' ? undefined : rows.find((each) => chosen.has(each.id))
        if (row?.isPrefix) enter(row.id)
        else if (row !== undefined) open({ kind: 'key', key: row.key })
      }}
      items={rows}
      dependencies={[shards, heard]}
    >
      {(row) => {
        const shard = shards.length > 0 && !row.isPrefix ? shardOf(row.key, shards.length) : null
        const owner = shard === null ? null : (shards[shard]?.owner ?? null)
        return (
          <ListBoxItem
            id={row.id}
            textValue={row.id}
            className={heard.has(row.id) ? 'key-row fresh' : 'key-row'}
          >
            <span className="key-name mono">{row.id}</span>
            <span className="soft small">{row.isPrefix ? 'prefix ›' : `version ${row.version}`}</span>
            {shard !== null && (
              <span className="small key-place">
                <GroupName gid={owner} />
              </span>
            )}
          </ListBoxItem>
        )
      }}
    </ListBox>
  )
}
