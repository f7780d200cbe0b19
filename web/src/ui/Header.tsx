import { Button, Menu, MenuItem, MenuTrigger, Popover } from 'react-aria-components'
import { standing } from '../model/health'
import { ActionsMenu } from './ActionsMenu'
import { LoginButton } from './Login'
import { Navigation } from './Navigation'
import { Mark } from './parts'
import { choose, type Scheme, useScheme } from './scheme'
import { useKnown } from './store'
import { useSession } from './user'

export function Header() {
  const { reason } = useSession()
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
      <Navigation />
      <div className="top-end">
        <Link />
        {reason === null && <ActionsMenu />}
        <LoginButton />
        <SchemeMenu />
      </div>
    </header>
  )
}

/** Shows the connection state and the cluster's health, because the banner scrolls out of view. */
function Link() {
  const { state } = useKnown((known) => known.connection)
  const by = useKnown((known) => known.cluster?.by ?? null)
  const health = useKnown((known) => (known.cluster === null ? null : standing(known.cluster).tone))
  const trouble = state === 'lost' ? 'bad' : state === 'live' && (health === 'bad' || health === 'warn') ? health : null
  const words = {
    connecting: 'connecting',
    live: `${trouble === null ? '' : trouble === 'bad' ? 'outage; ' : 'degraded; '}connected to ${by}`,
    resting: 'paused',
    stranger: 'not logged in',
    lost: `disconnected from ${by ?? 'the node'}`,
  }[state]
  return (
    <span className={`link link-${trouble ?? state}`} role="status" aria-label="Connection">
      {trouble === null ? <span className="dot" aria-hidden="true" /> : <Mark tone={trouble} />}
      <span className="link-words">{words}</span>
    </span>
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
