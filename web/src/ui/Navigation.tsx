import { VIEWS, type ViewName } from '../model/places'
import { returnHref, useView } from './views'

/** The links to the views. Each returns to where the user left its view. */
export function Navigation() {
  const view = useView()
  return (
    <nav aria-label="Views">
      {(Object.keys(VIEWS) as ViewName[]).map((name) => (
        <a key={name} href={returnHref(name)} aria-current={view === name ? 'page' : undefined}>
          {VIEWS[name]}
        </a>
      ))}
    </nav>
  )
}
