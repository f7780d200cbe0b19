import { Button } from 'react-aria-components'
import { isPossible } from '../model/actions'
import type { ShardDocument } from '../model/documents'
import { count, ranges } from '../model/format'
import { isServed, type Move } from '../model/moves'
import { parametersOf, placeOf } from '../model/places'
import { shardsByGroup } from '../model/view'
import { useActing } from './acting'
import { type Coloring, coloringOf, ColoringToggles, HeatLegend, useHeat } from './Heat'
import { MoveList, PastMoves } from './MoveList'
import { GroupName, Panel, Scroller } from './parts'
import { Legend, nameOf, ShardMap } from './ShardMap'
import { useKnown } from './store'
import { showInstead, useAddress } from './views'

const MOVES_MAX = 8

/** Descriptions of the phases whose names do not say whether the group serves the shard. */
const PHASES: Record<string, string> = { moving: 'serving until the migration finishes', leaving: 'frozen', arriving: 'receiving' }

type Settings = { selected: number | null; coloring: Coloring }

function settingsOf(parameters: URLSearchParams): Settings {
  const shard = parameters.get('shard') ?? ''
  return { selected: /^\d+$/.test(shard) ? Number(shard) : null, coloring: coloringOf(parameters.get('color')) }
}

/** Reads the address itself, because the map's tiles keep the handlers of an earlier render. */
function change(part: Partial<Settings>): void {
  const { selected, coloring } = { ...settingsOf(placeOf(location.hash).parameters), ...part }
  showInstead(parametersOf({ shard: String(selected ?? ''), color: coloring === 'group' ? '' : coloring }))
}

export function Shards() {
  const now = useKnown((state) => state.cluster)!
  const moves = useKnown((state) => state.moves)
  const { selected, coloring } = useAddress(settingsOf)
  const heat = useHeat(coloring, now.config.shards)
  const mayMove = useActing() !== null && isPossible('move', now)
  const shard = selected === null ? undefined : now.shards[selected]
  return (
    <>
      <h1 className="unseen">Shards</h1>
      <div className="shards-view">
        <Panel title={`${now.config.shards} shards, configuration ${now.config.number}`} id="map" aside={<ColoringToggles value={coloring} onChange={(next) => change({ coloring: next })} />}>
          <ShardMap label={`Shards by ${coloring}: select one for details`} selected={selected} onSelect={(next) => change({ selected: next })} heat={heat.value} />
          {coloring === 'group' ? <Legend /> : <HeatLegend heat={heat} />}
          {shard === undefined ? (
            <p className="soft small">Select a shard to see its location{mayMove && ' or move it'}.</p>
          ) : (
            <Detail shard={shard} mayMove={mayMove} figure={heat.value?.tiles[shard.shard]?.figure} />
          )}
        </Panel>
        <div className="stack">
          <Panel title="Migrations" id="moves">
            {moves.active.length === 0 && (
              <p className="soft small">
                No migrations are in progress. A migration copies the data while the source group keeps serving, catches up on new
                writes, and freezes the shard briefly for the final changes. The destination group then serves the shard.
              </p>
            )}
            {moves.active.length > 0 && <MoveList moves={moves.active.slice(0, MOVES_MAX)} />}
            {moves.active.length > MOVES_MAX && <p className="soft small">And {moves.active.length - MOVES_MAX} more.</p>}
            <Ended title="Completed" moves={moves.past.filter((move) => !move.isSuperseded)} />
            <Ended title="Superseded" moves={moves.past.filter((move) => move.isSuperseded)} />
            {moves.ended > moves.past.length && (
              <p className="soft small">
                Only the newest {moves.past.length} of {count(moves.ended)} ended migrations are listed.
              </p>
            )}
          </Panel>
          <Panel title="By group" id="by-group">
            <Scroller label="Shards of each group" tall>
            <dl className="by-group">
              {[...shardsByGroup(now)].map(([gid, shards]) => (
                <div key={gid ?? 'nobody'}>
                  <dt>
                    <GroupName gid={gid} />
                  </dt>
                  <dd className="soft">{shards.length === 0 ? 'none' : ranges(shards)}</dd>
                </div>
              ))}
            </dl>
            </Scroller>
          </Panel>
        </div>
      </div>
    </>
  )
}

function Ended({ title, moves }: { title: string; moves: readonly Move[] }) {
  if (moves.length === 0) return null
  return (
    <>
      <h3>{title}</h3>
      <Scroller label={`${title} migrations`} tall>
        <PastMoves moves={moves} />
      </Scroller>
    </>
  )
}

function Detail({ shard, mayMove, figure }: { shard: ShardDocument; mayMove: boolean; figure: string | undefined }) {
  const served = useKnown((state) => isServed(shard, state.cluster!))
  const act = useActing()
  const move = useKnown((state) => state.moves.active.find((each) => each.shard === shard.shard))
  const live = useKnown((state) => state.connection.state === 'live')
  return (
    <div className="detail" role="group" aria-label={`Shard ${shard.shard}`}>
      <div>
        <p>
          <strong>{nameOf(shard, move?.from ?? null, served)}</strong>
          {figure !== undefined && `: ${figure}`}
        </p>
        <p className="soft small">
          {shard.holders.length === 0
            ? 'No group leader reports this shard.'
            : shard.holders.map((held) => `group ${held.gid}: ${PHASES[held.phase] ?? held.phase}${held.progress === '' ? '' : ` (${held.progress})`}`).join(', ')}
        </p>
      </div>
      {mayMove && (
        <Button className="button" isDisabled={!live} onPress={() => act?.('move', { shard: shard.shard })}>
          Move shard {shard.shard}…
        </Button>
      )}
    </div>
  )
}
