import { Button, Menu, MenuItem, MenuTrigger, Popover } from 'react-aria-components'
import { logout, user } from '../api/login'
import { hrefOf, VIEWS, type ViewName } from '../model/places'
import { ActionsMenu } from './ActionsMenu'
import { choose, type Scheme, useScheme } from './scheme'
import { useKnown } from './store'
import { useView } from './views'

export function Header() {
  const view = useView()
  return (
    <header className="top">
      <a className="brand" href="#/" aria-label="shardkv, overview">
        <svg viewBox="0 0 22 22" width="22" height="22" aria-hidden="true">
          <rect x="1" y="1" width="9" height="9" rx="2" className="brand-a" />
          <rect x="12" y="1" width="9" height="9" rx="2" className="brand-b" />
          <rect x="1" y="12" width="9" height="9" rx="2" className="brand-c" />
          <rect x="12" y="12" width="9" height="9" rx="2" className="brand-a" />
        </svg>
        <span>shardkv</span>
      </a>
      <nav aria-label="Views">
        {(Object.keys(VIEWS) as ViewName[]).map((name) => (
          <a key={name} href={hrefOf(name)} aria-current={view === name ? 'page' : undefined}>
            {VIEWS[name]}
          </a>
        ))}
      </nav>
      <div className="top-end">
        <Link />
        <ActionsMenu />
        <Logout />
        <SchemeMenu />
      </div>
    </header>
  )
}

/** Shows the connection state and the node that the page is connected to. */
function Link() {
  const connection = useKnown((state) => state.connection)
  const by = useKnown((state) => state.cluster?.by ?? null)
  const words = {
    connecting: 'connecting',
    live: by === null ? 'connected' : `connected to ${by}`,
    resting: 'paused',
    stranger: 'not logged in',
    lost: `disconnected from ${by ?? 'the node'}`,
  }[connection.state]
  return (
    <span className={`link link-${connection.state}`} role="status">
      <span className="dot" aria-hidden="true" />
      <span className="link-words">{words}</span>
    </span>
  )
}

function Logout() {
  const name = user()
  if (name === null) return null
  return (
    <Button className="button" onPress={() => void logout()}>
      Log out {name}
    </Button>
  )
}

const SCHEMES: Record<Scheme, string> = { system: 'System', light: 'Light', dark: 'Dark' }

function SchemeMenu() {
  const scheme = useScheme()
  return (
    <MenuTrigger>
      <Button className="button icon" aria-label={`Theme: ${SCHEMES[scheme].toLowerCase()}`}>
        <svg viewBox="0 0 16 16" width="16" height="16" aria-hidden="true">
          <circle cx="8" cy="8" r="6.25" fill="none" stroke="currentColor" strokeWidth="1.5" />
          <path d="M8 1.75a6.25 6.25 0 0 1 0 12.5z" fill="currentColor" />
        </svg>
      </Button>
      <Popover className="popover" placement="bottom end">
        <Menu
          className="menu"
          aria-label="Theme"
          selectionMode="single"
          selectedKeys={[scheme]}
          onAction={(key) => choose(key as Scheme)}
        >
          {(Object.keys(SCHEMES) as Scheme[]).map((name) => (
            <MenuItem key={name} id={name}>
              {SCHEMES[name]}
            </MenuItem>
          ))}
        </Menu>
      </Popover>
    </MenuTrigger>
  )
}
