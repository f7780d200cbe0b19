import { Input, Label, SearchField, ToggleButton, ToggleButtonGroup } from 'react-aria-components'
import type { EventDocument } from '../model/documents'
import { plural, timeOfDay } from '../model/format'
import { FILTERS, filtered, identity, KINDS, textOf, weightOf } from '../model/log'
import { parametersOf } from '../model/places'
import { Mark, Panel } from './parts'
import { useKnown } from './store'
import { showInstead, useAddress } from './views'

function filterOf(parameters: URLSearchParams) {
  return { type: parameters.getAll('type').filter((name) => Object.hasOwn(FILTERS, name)), search: parameters.get('search') ?? '' }
}

export function Events() {
  const events = useKnown((state) => state.events)
  const filter = useAddress(filterOf)
  const shown = filtered(events, new Set(filter.type), filter.search)
  return (
    <>
      <h1 className="unseen">Events</h1>
      <Panel title="Events" id="log" aside={<span className="soft small">{plural(shown.length, 'event')}, newest first</span>}>
        <div className="filters">
          <ToggleButtonGroup
            className="toggles"
            aria-label="Event types"
            selectionMode="multiple"
            selectedKeys={filter.type}
            onSelectionChange={(keys) => showInstead(parametersOf({ ...filter, type: [...keys].map(String) }))}
          >
            {Object.keys(FILTERS).map((name) => (
              <ToggleButton key={name} id={name} className="toggle">
                {name}
              </ToggleButton>
            ))}
          </ToggleButtonGroup>
          <SearchField className="search" value={filter.search} onChange={(search) => showInstead(parametersOf({ ...filter, search }))}>
            <Label className="unseen">Search events</Label>
            <Input placeholder="Search, e.g. n2, group 1 or shard 7" />
          </SearchField>
        </div>
        {shown.length === 0 ? <p className="soft">No matching events.</p> : <EventList events={shown} />}
      </Panel>
    </>
  )
}

export function EventList({ events }: { events: readonly EventDocument[] }) {
  return (
    <ol className="events">
      {events.map((event) => (
        <li key={identity(event)} className={`event event-${weightOf(event)}`}>
          <time dateTime={event.at} title={event.at}>
            {timeOfDay(event.at)}
          </time>
          <span className="event-kind">{KINDS[event.kind] ?? event.kind}</span>
          <span className="event-text">
            {weightOf(event) === 'bad' && <Mark tone="bad" />}
            {textOf(event)}
          </span>
        </li>
      ))}
    </ol>
  )
}
