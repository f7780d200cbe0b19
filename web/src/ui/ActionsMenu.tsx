// The menus that offer operator actions: one for the cluster, and one for each group.

import { memo, type ReactNode } from 'react'
import { Button, Menu, MenuItem, MenuTrigger, Popover } from 'react-aria-components'
import { type Given, hasLeader, isPossible, type Kind } from '../model/actions'
import { groupName } from '../model/view'
import { useActing } from './acting'
import { useKnown } from './store'
import { useUser } from './user'

type Item = { id: Kind; name: string; needsLeader?: boolean }

const CLUSTER_ITEMS: Item[] = [
  { id: 'move', name: 'Move a shard…' },
  { id: 'transfer', name: 'Transfer leadership…' },
  { id: 'join', name: 'Add a group…' },
  { id: 'leave', name: 'Remove a group…' },
]

export function ActionsMenu() {
  const user = useUser()
  const isLive = useIsLive()
  if (user === null || !user.operate) return null
  return (
    <Trigger
      button={
        <Button className="button" isDisabled={!isLive}>
          Actions
        </Button>
      }
    >
      {user.actions ? (
        <Items label="Operator actions" items={CLUSTER_ITEMS} given={{}} />
      ) : (
        <Menu className="menu" aria-label="Operator actions">
          <MenuItem isDisabled>The node’s http_actions setting does not allow actions from this browser.</MenuItem>
        </Menu>
      )}
    </Trigger>
  )
}

export const GroupMenu = memo(function GroupMenu({ gid, takesPart }: { gid: number; takesPart: boolean }) {
  const isLive = useIsLive()
  const label = `Actions on ${groupName(gid)}`
  const items: Item[] = [{ id: 'transfer', name: 'Transfer leadership…', needsLeader: true }]
  if (takesPart) items.push({ id: 'move', name: 'Move a shard to this group…', needsLeader: true }, { id: 'leave', name: 'Remove from configuration…' })
  else if (gid > 0) items.push({ id: 'join', name: 'Add to configuration…', needsLeader: true })
  return (
    <Trigger
      button={
        <Button className="button icon quiet" aria-label={label} isDisabled={!isLive}>
          <svg viewBox="0 0 16 16" width="16" height="16" fill="currentColor" aria-hidden="true">
            <circle cx="3" cy="8" r="1.5" />
            <circle cx="8" cy="8" r="1.5" />
            <circle cx="13" cy="8" r="1.5" />
          </svg>
        </Button>
      }
    >
      <Items label={label} items={items} given={{ gid }} />
    </Trigger>
  )
})

function useIsLive(): boolean {
  return useKnown((state) => state.cluster !== null && state.connection.state === 'live')
}

function Trigger({ button, children }: { button: ReactNode; children: ReactNode }) {
  return (
    <MenuTrigger>
      {button}
      <Popover className="popover" placement="bottom end">
        {children}
      </Popover>
    </MenuTrigger>
  )
}

function Items({ label, items, given }: { label: string; items: Item[]; given: Given }) {
  const act = useActing()
  const now = useKnown((state) => state.cluster)
  const isOffered = ({ id, needsLeader }: Item) => now !== null && isPossible(id, now) && (!needsLeader || hasLeader(given.gid!, now))
  return (
    <Menu className="menu" aria-label={label}>
      {items.map((item) => (
        <MenuItem key={item.id} isDisabled={!isOffered(item)} onAction={() => act?.(item.id, given)}>
          {item.name}
        </MenuItem>
      ))}
    </Menu>
  )
}
