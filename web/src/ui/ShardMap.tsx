import { type CSSProperties, type KeyboardEvent, memo, useId, useRef, useState } from 'react'
import type { ShardDocument } from '../model/documents'
import { plural } from '../model/format'
import { moved } from '../model/grid'
import type { Heat } from '../model/heat'
import { isServed } from '../model/moves'
import { groupColour, shardsByGroup } from '../model/view'
import { GroupName } from './parts'
import { useKnown } from './store'

type Props = { label: string; selected?: number | null; onSelect?: (shard: number | null) => void; heat?: Heat | null }

/**
 * Shows all shards as tiles colored by group. A migrating shard gradually fills with its destination's color.
 * With `heat`, the tiles are colored by load or size instead.
 *
 * There can be about 1,000 tiles and an update every second. Tiles are therefore memoized, and keyboard focus is
 * tracked by a single `aria-activedescendant` attribute on the list.
 */
export function ShardMap({ label, selected = null, onSelect, heat = null }: Props) {
  const now = useKnown((state) => state.cluster)!
  const { shards } = now
  const active = useKnown((state) => state.moves.active)
  const moves = new Map(active.map((move) => [move.shard, move]))
  const size = shards.length <= 128 ? 'tiles-large' : shards.length <= 384 ? 'tiles-middle' : 'tiles-small'
  const id = useId()
  const place = useRef<HTMLUListElement>(null)
  const [at, go] = useState(0)
  const chooses = onSelect !== undefined

  const onKeyDown = (event: KeyboardEvent) => {
    if (event.key === 'Enter' || event.key === ' ') {
      event.preventDefault()
      onSelect?.(selected === at ? null : at)
      return
    }
    const next = moved(event.key, at, shards.length, columnsOf(place.current!))
    if (next === null) return
    event.preventDefault()
    go(next)
    place.current?.children[next]?.scrollIntoView({ block: 'nearest' })
  }
  const choosing = chooses
    ? { role: 'listbox', tabIndex: 0, 'aria-activedescendant': `${id}-${at}`, onKeyDown }
    : {}

  return (
    <ul ref={place} className={`tiles ${size}`} aria-label={label} {...choosing}>
      {shards.map((shard) => {
        const move = moves.get(shard.shard)
        return (
          <Tile
            key={shard.shard}
            id={`${id}-${shard.shard}`}
            shard={shard.shard}
            owner={shard.owner}
            served={isServed(shard, now)}
            level={heat?.tiles[shard.shard]?.level ?? null}
            figure={heat?.tiles[shard.shard]?.figure ?? null}
            from={move?.from ?? null}
            share={move === undefined ? null : Math.round(move.share * 100)}
            here={chooses && at === shard.shard}
            selected={chooses ? selected === shard.shard : null}
            choose={chooses ? (number) => { go(number); onSelect(number) } : null}
          />
        )
      })}
    </ul>
  )
}

function columnsOf(place: HTMLElement): number {
  const tiles = [...place.children] as HTMLElement[]
  const first = tiles[0]?.offsetTop
  const next = tiles.findIndex((tile) => tile.offsetTop !== first)
  return next < 0 ? tiles.length : next
}

type TileProps = {
  id: string
  shard: number
  owner: number | null
  served: boolean
  level: number | null // null if tiles are colored by group
  figure: string | null
  from: number | null
  share: number | null
  here: boolean
  selected: boolean | null // null if tiles are not selectable
  choose: ((shard: number) => void) | null
}

const Tile = memo(
  function Tile({ id, shard, owner, served, level, figure, from, share, here, selected, choose }: TileProps) {
    const classes = [
      'tile',
      level === null ? groupColour(owner) : `heat${level}`,
      share !== null && level === null && 'tile-moving',
      !served && 'tile-unserved',
      choose !== null && 'tile-choice',
      here && 'tile-here',
    ]
    const style = share === null ? undefined : ({ '--share': `${share}%` } as CSSProperties)
    const choosing = choose === null ? {} : { role: 'option', 'aria-selected': selected === true, onClick: () => choose(shard) }
    return (
      <li id={id} className={classes.filter(Boolean).join(' ')} style={style} title={served ? (figure ?? undefined) : 'Not served'} {...choosing}>
        {from !== null && level === null && served && <span className={`tile-from ${groupColour(from)}`} />}
        <span className="unseen">{nameOf({ shard, owner }, from, served) + (figure === null ? '' : `, ${figure}`)}</span>
        <span className="tile-shard" aria-hidden="true">
          {shard}
        </span>
        <span className="tile-group" aria-hidden="true">
          {owner === null ? '–' : `g${owner}`}
        </span>
      </li>
    )
  },
  // Ignore `choose`: it is a new but equivalent function on every render.
  (before, after) => KEYS.every((key) => before[key] === after[key]),
)
const KEYS = ['id', 'shard', 'owner', 'served', 'level', 'figure', 'from', 'share', 'here', 'selected'] as const

export function nameOf({ shard, owner }: Pick<ShardDocument, 'shard' | 'owner'>, from: number | null, served: boolean): string {
  const place = from !== null ? `migrating from group ${from} to group ${owner}` : owner === null ? 'unassigned' : `group ${owner}`
  return `Shard ${shard}, ${place}${served ? '' : ', not served'}`
}

const LEGEND_MAX = 12

export function Legend() {
  const now = useKnown((state) => state.cluster)!
  const groups = [...shardsByGroup(now)]
  const unserved = now.shards.filter((shard) => !isServed(shard, now)).length
  return (
    <ul className="legend" aria-label="Group colors">
      {groups.slice(0, LEGEND_MAX).map(([gid, shards]) => (
        <li key={gid ?? 'nobody'}>
          <GroupName gid={gid} /> <span className="soft">({plural(shards.length, 'shard')})</span>
        </li>
      ))}
      {groups.length > LEGEND_MAX && <li className="soft">and {groups.length - LEGEND_MAX} more; colors repeat every 10 groups</li>}
      {unserved > 0 && (
        <li>
          <span className="swatch tile-unserved" aria-hidden="true" />
          Not served <span className="soft">({plural(unserved, 'shard')})</span>
        </li>
      )}
    </ul>
  )
}
