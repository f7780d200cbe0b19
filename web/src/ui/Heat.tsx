import { useMemo } from 'react'
import { ToggleButton, ToggleButtonGroup } from 'react-aria-components'
import { hot, usage } from '../api/usage'
import { bytesOf } from '../model/bytes'
import { timeOfDay } from '../model/format'
import { type Heat, loadHeat, sizeHeat } from '../model/heat'
import { readablePrefixes } from '../model/permissions'
import { type Load, type Report, ReportError, TRAFFIC_MS, useReport } from './report'
import { useUser } from './user'

const COLORINGS = { group: 'Group', load: 'Load', size: 'Size' } as const
export type Coloring = keyof typeof COLORINGS

const ALL = new Uint8Array()

export function coloringOf(name: string | null): Coloring {
  return name !== null && Object.hasOwn(COLORINGS, name) ? (name as Coloring) : 'group'
}

/** Loads the colors of the shard map. Load is polled. Sizes need a scan, so they are measured once per selection. */
export function useHeat(coloring: Coloring, shards: number): Report<Heat> {
  const load = useMemo((): Load<Heat> | null => {
    if (coloring === 'load') return async (signal) => loadHeat(await hot(ALL, 0, signal), shards)
    if (coloring === 'size') return async (signal) => sizeHeat(await usage(ALL, bytesOf('/'), 0, signal))
    return null
  }, [coloring, shards])
  return useReport(load, coloring === 'load' ? TRAFFIC_MS : null)
}

export function ColoringToggles({ value, onChange }: { value: Coloring; onChange: (value: Coloring) => void }) {
  const user = useUser()
  const mayScan = user !== null && readablePrefixes(user).includes('') // measuring a shard reads keys of every prefix
  const offered = Object.entries(COLORINGS).filter(([id]) => id !== 'size' || mayScan)
  return (
    <ToggleButtonGroup
      className="toggles"
      aria-label="Color shards by"
      disallowEmptySelection
      selectedKeys={[value]}
      onSelectionChange={(keys) => onChange([...keys][0] as Coloring)}
    >
      {offered.map(([id, name]) => (
        <ToggleButton key={id} id={id} className="toggle">
          {name}
        </ToggleButton>
      ))}
    </ToggleButtonGroup>
  )
}

export function HeatLegend({ heat }: { heat: Report<Heat> }) {
  if (heat.value === null || heat.at === null) {
    return heat.error !== null ? (
      <ReportError report={heat} />
    ) : (
      <p className="soft small" role="status">
        Measuring…
      </p>
    )
  }
  return (
    <>
      <ReportError report={heat} />
      <ul className="legend" aria-label="Color scale">
        {heat.value.labels.map((label, level) => (
          <li key={level}>
            <span className={`swatch heat${level}`} aria-hidden="true" />
            {label}
          </li>
        ))}
      </ul>
      <p className="soft small">
        Measured at {timeOfDay(heat.at.toISOString())}. {heat.value.note}
      </p>
    </>
  )
}
