import { type ReactNode, useEffect } from 'react'
import { escaped } from '../model/bytes'
import { VIEWS, type ViewName } from '../model/places'
import { Announcer } from './Announcer'
import { Acting } from './acting'
import { Banner, RebalancingBanner } from './Banner'
import { Events } from './Events'
import { Header } from './Header'
import { Keys } from './Keys'
import { Notice } from './Notice'
import { Overview } from './Overview'
import { Shards } from './Shards'
import { Login, LogoutBanner } from './Login'
import { useKnown } from './store'
import { UnsavedQuestion } from './unsaved'
import { Usage } from './Usage'
import { useSession } from './user'
import { useOpen, useView } from './views'

const SHOWN: Record<ViewName, () => ReactNode> = {
  overview: Overview,
  shards: Shards,
  keys: Keys,
  usage: Usage,
  events: Events,
}

export function App() {
  const view = useView()
  const there = useKnown((state) => state.cluster !== null)
  const lost = useKnown((state) => state.connection.state === 'lost')
  const session = useSession()
  const { reason } = session
  const View = SHOWN[view]
  const open = useOpen()
  const title = reason !== null ? 'Log in' : open.kind === 'key' ? escaped(open.key) : VIEWS[view]

  useEffect(() => {
    document.title = `${title} – shardkv`
  }, [title])

  return (
    <Acting key={session.view}>
      <a className="skip" href="#main" onClick={skip}>
        Skip to content
      </a>
      <Header />
      <LogoutBanner />
      <Banner />
      <RebalancingBanner />
      <main id="main" tabIndex={-1} className={lost && there ? 'stale' : undefined}>
        {reason !== null && (
          <>
            <h1 className="unseen">Authentication</h1>
            <Login reason={reason} />
          </>
        )}
        {/* The form hides a user's view without unmounting it, so that unsaved text survives. */}
        {(reason === null || session.owner !== null) && <div hidden={reason !== null}>{there || view === 'keys' ? <View /> : <Waiting />}</div>}
      </main>
      <Announcer />
      <Notice />
      <UnsavedQuestion />
    </Acting>
  )
}

/** Moves focus to the main content without changing the URL fragment, which selects the view. */
function skip(event: { preventDefault(): void }) {
  event.preventDefault()
  document.getElementById('main')?.focus()
}

function Waiting() {
  const lost = useKnown((state) => state.connection.state === 'lost')
  return (
    <div className="waiting">
      <h1>{lost ? 'The node is not responding' : 'Connecting to the cluster'}</h1>
      <p className="soft">{lost ? 'Retrying automatically.' : 'Loading…'}</p>
    </div>
  )
}
