import type { Finding, NodeDocument } from '../model/documents'
import { bytes, count, duration, milliseconds, NONE, rate } from '../model/format'
import { isUneven, shareLabel } from '../model/rebalancing'
import { findingBadges, groupColour, groupName, keptBadge, nodeBadge, placementBadge } from '../model/view'
import { BadgeView, Scroller } from './parts'
import { useKnown } from './store'

export function NodeTable({ nodes, findings, by }: { nodes: readonly NodeDocument[]; findings: readonly Finding[]; by: string }) {
  const addresses = useKnown((state) => state.addresses)
  return (
    <Scroller label="Table of nodes">
      <table className="nodes">
        <thead>
          <tr>
            <th scope="col">Node</th>
            <th scope="col">Health</th>
            <th scope="col"><abbr title="The shards that the node stores, and that number as a multiple of an equal share">Shards, share</abbr></th>
            <th scope="col" className="number"><abbr title="The size of the node's data and log files">Stored</abbr></th>
            <th scope="col" className="number"><abbr title="How full the disk that holds the node's directory is">Disk used</abbr></th>
            <th scope="col">Leader of</th>
            <th scope="col" className="number">Reads/s</th>
            <th scope="col" className="number">Writes/s</th>
            <th scope="col" className="number"><abbr title="99th percentile of read latency">Read p99</abbr></th>
            <th scope="col" className="number"><abbr title="99th percentile of write latency">Write p99</abbr></th>
            <th scope="col" className="number"><abbr title="Operations waiting for a response">Pending</abbr></th>
            <th scope="col" className="number">Uptime</th>
          </tr>
        </thead>
        <tbody>
          {nodes.map((node) => (
            <Row key={node.node} node={node} findings={findings} own={node.node === by} http={addresses.get(node.node)} />
          ))}
        </tbody>
      </table>
    </Scroller>
  )
}

function Row({ node, findings, own, http }: { node: NodeDocument; findings: readonly Finding[]; own: boolean; http: string | undefined }) {
  const placement = placementBadge(node)
  const kept = keptBadge(node)
  return (
    <tr className={node.state === 'silent' ? 'row-bad' : undefined}>
      <th scope="row">
        {own || http === undefined ? node.node : <a href={`${location.protocol}//${http}/`}>{node.node}</a>}
        {own && <span className="soft small"> this node</span>}
      </th>
      <td>
        <BadgeView badge={nodeBadge(node)} />
        {findingBadges(node, findings).map((badge) => <div key={badge.text}><BadgeView badge={badge} /></div>)}
        {placement !== null && <div><BadgeView badge={placement} /></div>}
        {kept !== null && <div><BadgeView badge={kept} /></div>}
      </td>
      <td>
        <Share node={node} />
      </td>
      <td className="number">{typeof node.data_bytes === 'number' ? bytes(node.data_bytes + (node.log_bytes ?? 0)) : NONE}</td>
      <td className="number">
        <Disk node={node} />
      </td>
      <td>
        <Leads gids={node.leads} />
      </td>
      <td className="number">{rate(node.reads_per_second)}</td>
      <td className="number">{rate(node.writes_per_second)}</td>
      <td className="number">{milliseconds(node.read_ms.p99)}</td>
      <td className="number">{milliseconds(node.write_ms.p99)}</td>
      <td className="number">{count(node.waiting)}</td>
      <td className="number">{duration(node.uptime_seconds)}</td>
    </tr>
  )
}

/** Shows the shard count, and a bar whose middle marks an equal share. */
function Share({ node }: { node: NodeDocument }) {
  const { shards, share } = node
  if (typeof share !== 'number') return <span className="share"><span>{count(shards)}</span></span>
  return (
    <span className={isUneven(node) ? 'share share-uneven' : 'share'}>
      <span>{count(shards)}</span>{' '}
      <span className="share-bar" aria-hidden="true">
        <span style={{ width: `${Math.min(100, 50 * share)}%` }} />
      </span>
      <span className="share-ratio">{shareLabel(share)}</span>
    </span>
  )
}

function Disk({ node: { disk_used_percent: used, disk_total_bytes: total } }: { node: NodeDocument }) {
  if (typeof used !== 'number' || typeof total !== 'number') return NONE
  return (
    <>
      {Math.round(used)}% <span className="soft small">of {bytes(total)}</span>
    </>
  )
}

const CHIPS_MAX = 4

function Leads({ gids }: { gids: readonly number[] }) {
  if (gids.length === 0) return <span className="soft">–</span>
  const rest = gids.slice(CHIPS_MAX)
  return (
    <span className="chips">
      {gids.slice(0, CHIPS_MAX).map((gid) => (
        <span key={gid} className={`chip ${groupColour(gid)}`} title={groupName(gid)}>
          {gid === 0 ? 'ctl' : gid}
        </span>
      ))}
      {rest.length > 0 && (
        <span className="soft small" title={`groups ${rest.join(', ')}`}>
          +{rest.length}
        </span>
      )}
    </span>
  )
}
