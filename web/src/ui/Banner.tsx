import { ProgressBar } from 'react-aria-components'
import { plural, timeOfDay } from '../model/format'
import { standing } from '../model/health'
import { fragmentOf } from '../model/places'
import { rebalancing } from '../model/rebalancing'
import { newVersion } from '../model/state'
import { otherPages, withControllerName } from '../model/view'
import { Mark } from './parts'
import { useKnown } from './store'
import { usePlace } from './views'

/** Shows the cluster's health, or an alert if the node is unreachable. */
export function Banner() {
  const connection = useKnown((state) => state.connection)
  const cluster = useKnown((state) => state.cluster)
  const version = useKnown(newVersion)
  if (connection.state === 'lost') return <Lost since={connection.since} why={connection.why} />
  if (cluster === null || connection.state === 'stranger') return null
  const now = standing(cluster)
  return (
    <div className={`banner banner-${now.tone}`} role="status" aria-label="Cluster status">
      <Mark tone={now.tone} />
      <div className="break">
        <p>
          {now.text}
          {version !== null && (
            <>
              . {cluster.by} now runs version {version}, so this page is out of date.{' '}
              <button type="button" className="button" onClick={() => location.reload()}>
                Reload
              </button>
            </>
          )}
        </p>
        {now.rest !== undefined && (
          <details>
            <summary>{plural(now.rest.length, 'more problem')}</summary>
            <ul>
              {now.rest.map((text) => (
                <li key={text}>{text}</li>
              ))}
            </ul>
          </details>
        )}
      </div>
    </div>
  )
}

/** Shows what rebalancing is doing, or why it does not even out the nodes. */
export function RebalancingBanner() {
  const state = useKnown((known) => known.connection.state)
  const cluster = useKnown((known) => known.cluster)
  const now = cluster === null || state === 'lost' || state === 'stranger' ? null : rebalancing(cluster)
  if (now === null) return null
  return (
    // The text changes every second, so screen readers do not announce it. They get the events instead.
    <div className={`banner banner-${now.tone}`} role="status" aria-live="off" aria-label="Rebalancing">
      <Mark tone={now.tone} />
      <p>
        <strong>{now.title}:</strong> {withControllerName(now.text)}
      </p>
      {now.done !== undefined && (
        <ProgressBar className="progress" aria-label="Shards migrated" value={now.done * 100}>
          {({ percentage }) => <div className="progress-fill" style={{ width: `${percentage}%` }} />}
        </ProgressBar>
      )}
    </div>
  )
}

function Lost({ since, why }: { since: number; why: string }) {
  const by = useKnown((state) => state.cluster?.by ?? null)
  const addresses = useKnown((state) => state.addresses)
  const fragment = fragmentOf(usePlace())
  const at = timeOfDay(new Date(since).toISOString())
  const others = otherPages(addresses, by, location.protocol)
  return (
    <div className="banner banner-bad" role="alert">
      <Mark tone="bad" />
      <div>
        <p>
          <strong>{by === null ? 'The node' : `${by}, which serves this page,`} has been unreachable</strong> since {at}. {why}{' '}
          {by !== null && 'The data below is from that time. '}The page reconnects automatically.
        </p>
        {others.length > 0 && (
          <p>
            The rest of the cluster may be healthy. This page connects to only one node, so try another:{' '}
            {others.map(([node, href]) => (
              <a key={node} href={fragment === '#/' ? href : href + fragment}>
                {node}
              </a>
            ))}
          </p>
        )}
      </div>
    </div>
  )
}
