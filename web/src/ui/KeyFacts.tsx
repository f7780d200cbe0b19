import type { ReactNode } from 'react'
import type { Stored } from '../api/values'
import { bytes as size } from '../model/format'
import { shardOf } from '../model/routing'
import { shardsOf } from '../model/state'
import { GroupName } from './parts'
import { useKnown } from './store'
import { TtlCountdown } from './Ttl'

/** Describes what a key held when it was read `at` some time. */
export function KeyFacts({ name, stored, at }: { name: Uint8Array; stored: Stored; at: Date }) {
  const shards = useKnown(shardsOf)
  const shard = shards.length > 0 ? shardOf(name, shards.length) : null
  if (stored.kind === 'absent') {
    return (
      <p className="soft" role="status">
        The key does not exist.
      </p>
    )
  }
  return (
    <>
      <dl className="facts">
        {stored.kind === 'value' && <Fact name="Version">{stored.version}</Fact>}
        {stored.kind !== 'collection' && <Fact name="Size">{size(stored.kind === 'file' ? stored.file.size : stored.value.length)}</Fact>}
        {stored.kind === 'file' && <Fact name="Modified">{stored.file.modified.toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'medium' })}</Fact>}
        <Fact name="TTL">
          <TtlCountdown seconds={stored.ttl} at={at} />
        </Fact>
        {shard !== null && (
          <Fact name="Shard">
            {shard}, <GroupName gid={shards[shard]?.owner ?? null} />
          </Fact>
        )}
      </dl>
      {stored.kind === 'file' && (
        <p className="soft">
          This key holds a file. To replace it, use <code>shardkv files put</code>.
        </p>
      )}
      {stored.kind === 'collection' && (
        <p className="soft">
          This key holds a Redis collection, such as a list or a hash. To read or change it, connect a Redis client to <code>shardkv redis</code>.
        </p>
      )}
    </>
  )
}

function Fact({ name, children }: { name: string; children: ReactNode }) {
  return (
    <div>
      <dt>{name}</dt>
      <dd data-testid={name.toLowerCase()}>{children}</dd>
    </div>
  )
}
