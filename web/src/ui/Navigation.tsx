import { useState } from 'react'
import { hrefOf, type Place, VIEWS, type ViewName } from '../model/places'
import { usePlace } from './views'

/** The links to the views. Each returns to where the user left its view; that of the current view leads to its start. */
export function Navigation() {
  const place = usePlace()
  const [visits, setVisits] = useState<Partial<Record<ViewName, Place>>>({})
  if (visits[place.view] !== place) setVisits({ ...visits, [place.view]: place })
  return (
    <nav aria-label="Views">
      {(Object.keys(VIEWS) as ViewName[]).map((name) => (
        <a key={name} href={hrefOf(name, name === place.view ? {} : visits[name])} aria-current={name === place.view ? 'page' : undefined}>
          {VIEWS[name]}
        </a>
      ))}
    </nav>
  )
}
