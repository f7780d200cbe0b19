import type { Finding, GroupDocument, NodeDocument } from '../model/documents'
import { bytes, count } from '../model/format'
import { cellOf, groupBadge, shardsByGroup } from '../model/view'
import { GroupMenu } from './ActionsMenu'
import { useActing } from './acting'
import { BadgeView, GroupName, Scroller } from './parts'
import { useKnown } from './store'

const LAG_MANY = 100 // a smaller lag is normal for entries in flight

/** A table of groups by node, with each replica's role and applied index. */
export function GroupTable() {
  const now = useKnown((state) => state.cluster)!
  const shards = shardsByGroup(now)
  const mayAct = useActing() !== null
  return (
    <Scroller label="Table of groups and replicas" tall>
      <table className="groups">
        <thead>
          <tr>
            <th scope="col">Group</th>
            {now.nodes.map((node) => (
              <th scope="col" key={node.node}>
                {node.node}
              </th>
            ))}
            <th scope="col" className="number">Shards</th>
            {mayAct && (
              <th scope="col">
                <span className="unseen">Actions</span>
              </th>
            )}
          </tr>
        </thead>
        <tbody>
          {now.groups.map((group) => (
            <tr key={group.gid}>
              <th scope="row">
                <GroupName gid={group.gid} />
                <span className="under">
                  term {count(group.term)}, commit {count(group.commit)}
                </span>
                <State group={group} findings={now.findings ?? []} />
              </th>
              {now.nodes.map((node) => (
                <td key={node.node}>
                  <Replica group={group} node={node} />
                </td>
              ))}
              <td className="number">{group.gid === 0 ? '' : count(shards.get(group.gid)?.length ?? 0)}</td>
              {mayAct && (
                <td className="number">
                  <GroupMenu gid={group.gid} takesPart={now.config.groups.includes(group.gid)} />
                </td>
              )}
            </tr>
          ))}
        </tbody>
      </table>
    </Scroller>
  )
}

/** Shows a badge only if the group is not healthy. */
function State({ group, findings }: { group: GroupDocument; findings: readonly Finding[] }) {
  const badge = groupBadge(group, findings)
  return badge.tone === 'good' ? null : <BadgeView badge={badge} />
}

function Replica({ group, node }: { group: GroupDocument; node: NodeDocument }) {
  const cell = cellOf(group, node)
  if (cell.kind === 'none') return <span className="soft">–</span>
  if (cell.kind === 'silent') return <span className="role role-silent">unreachable</span>
  const { replica, role } = cell
  return (
    <div className="replica" title={`term ${replica.term}, log ${bytes(replica.log_bytes)}`}>
      <span className={`role role-${role}`}>{role}</span>
      <span className="applied">
        <span className="unseen">applied </span>
        {count(replica.applied)}
        {replica.lag > 0 && (
          <span className={replica.lag >= LAG_MANY ? 'lag' : undefined}>
            {' '}
            <span aria-hidden="true">−{count(replica.lag)}</span>
            <span className="unseen">, {count(replica.lag)} behind</span>
          </span>
        )}
      </span>
    </div>
  )
}
