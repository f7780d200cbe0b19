import { Balance } from './Balance'
import { Charts } from './Charts'
import { EventList } from './Events'
import { Figures } from './Figures'
import { GroupTable } from './GroupTable'
import { NodeTable } from './NodeTable'
import { Panel } from './parts'
import { Legend, ShardMap } from './ShardMap'
import { MoveList } from './MoveList'
import { useKnown } from './store'
import { hrefOf } from '../model/places'

export function Overview() {
  const cluster = useKnown((state) => state.cluster)!
  const events = useKnown((state) => state.events)
  const active = useKnown((state) => state.moves.active)
  return (
    <>
      <h1 className="unseen">Overview</h1>
      <Figures />
      <div className="overview">
        <Panel title="Nodes" id="nodes" className="wide">
          <NodeTable nodes={cluster.nodes} findings={cluster.findings ?? []} by={cluster.by} />
        </Panel>
        <div className="stack">
          <Panel title="Groups" id="groups">
            <GroupTable />
          </Panel>
          <Panel title="Shards" id="shards" aside={<a href={hrefOf('shards')}>Manage shards</a>}>
            <ShardMap label="Shards by group" />
            <Legend />
            {active.length > 0 && <MoveList moves={active.slice(0, 3)} brief />}
          </Panel>
          {cluster.balance && <Balance balance={cluster.balance} migrating={Boolean(cluster.migration)} />}
        </div>
        <div className="stack">
          <Charts />
          <Panel title="Events" id="events" aside={<a href={hrefOf('events')}>All events</a>}>
            <EventList events={[...events].slice(-10).reverse()} />
          </Panel>
        </div>
      </div>
    </>
  )
}
