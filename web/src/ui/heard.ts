import { useEffect, useState } from 'react'
import { watch } from '../api/watch'
import { escaped, unescaped } from '../model/bytes'
import type { Heard } from '../model/news'

const GATHERED_MS = 300 // changes within this interval are batched into one reload of the list

/** `reloads` counts the calls of `reload`, such as after the page's own writes. `total` also counts the batches heard. */
export type Changes = { heard: Heard; reloads: number; total: number; reload: () => void }

/** Follows the changes to the keys under an escaped prefix. With null, it watches nothing. */
export function useChanges(prefix: string | null): Changes {
  const heard = useHeard(prefix)
  const [reloads, setReloads] = useState(0)
  return { heard, reloads, total: heard.number + reloads, reload: () => setReloads((before) => before + 1) }
}

/** Returns the latest batch of changed keys. */
function useHeard(prefix: string | null): Heard {
  const [heard, setHeard] = useState<Heard>({ keys: new Set(), number: 0 })
  useEffect(() => {
    if (prefix === null) return
    let gathered = new Set<string>()
    let timer: number | undefined
    const end = watch(unescaped(prefix), (news) => {
      if (news !== null) gathered.add(escaped(news))
      timer ??= window.setTimeout(() => {
        const some = gathered
        gathered = new Set()
        timer = undefined
        setHeard((before) => ({ keys: some, number: before.number + 1 }))
      }, GATHERED_MS)
    })
    return () => {
      clearTimeout(timer)
      end()
    }
  }, [prefix])
  return heard
}
