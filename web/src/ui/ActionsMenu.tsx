import { Button, Menu, MenuItem, MenuTrigger, Popover } from 'react-aria-components'
import { useActing } from './acting'
import { useKnown } from './store'

export function ActionsMenu() {
  const act = useActing()
  const there = useKnown((state) => state.cluster !== null)
  const live = useKnown((state) => state.connection.state === 'live')
  return (
    <MenuTrigger>
      <Button className="button" isDisabled={!there || !live}>
        Actions
      </Button>
      <Popover className="popover" placement="bottom end">
        <Menu className="menu" aria-label="Operator actions" onAction={(key) => act(String(key) as 'move')}>
          <MenuItem id="move">Move a shard…</MenuItem>
          <MenuItem id="transfer">Transfer leadership…</MenuItem>
          <MenuItem id="join">Add a group…</MenuItem>
          <MenuItem id="leave">Remove a group…</MenuItem>
        </Menu>
      </Popover>
    </MenuTrigger>
  )
}
