import type { ClusterDocument } from '../model/documents'
import { count, milliseconds, NONE, rate } from '../model/format'
import { shardsServed } from '../model/health'
import { useKnown } from './store'

/** Shows the cluster's headline metrics. */
export function Figures() {
  const now = useKnown((state) => state.cluster)!
  const moving = useKnown((state) => state.moves.active.length)
  const known = now.nodes.some((node) => node.reads_per_second !== null)
  const { rates } = now
  const figures: [string, string, string][] = [
    ['Reads', known ? rate(rates.reads_per_second) : '–', 'per second'],
    ['Writes', known ? rate(rates.writes_per_second) : '–', 'per second'],
    ['Read p99', milliseconds(rates.read_ms.p99), `(p50 ${milliseconds(rates.read_ms.p50)})`],
    ['Write p99', milliseconds(rates.write_ms.p99), `(p50 ${milliseconds(rates.write_ms.p50)})`],
    ['Rejected', known ? rate(rates.rejected_per_second) : '–', 'per second'],
    ['Shards', ...shardFigure(now, moving)],
  ]
  return (
    <dl className="figures">
      {figures.map(([name, value, more]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>
            <span className="figure">{value}</span> <span className="soft">{more}</span>
          </dd>
        </div>
      ))}
    </dl>
  )
}

function shardFigure(now: ClusterDocument, moving: number): [value: string, more: string] {
  const { shards, number } = now.config
  if (shards === 0) return [NONE, 'configuration unknown'] // the node has not reached the controller since it started
  const served = shardsServed(now)
  if (served < shards) return [`${count(served)} of ${count(shards)}`, 'served']
  return [count(shards), moving > 0 ? `(${moving} migrating)` : `in configuration ${number}`]
}
