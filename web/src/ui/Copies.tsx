// Siblings: conflicting values that result from hinted handoff (see docs/hinted-handoff.md).

import { useCallback, useEffect, useState } from 'react'
import { Button } from 'react-aria-components'
import { Refused } from '../api/http'
import * as keys from '../api/keys'
import { escaped } from '../model/bytes'
import { bytesOfDraft, type Draft, draftOf, tooLong } from '../model/draft'
import { plural } from '../model/format'
import { keptPrefixes } from '../model/view'
import { Area } from './fields'
import { Panel } from './parts'
import { useKnown } from './store'
import { ValueField } from './ValueField'
import { open } from './views'
import { OutcomeView, useWrite } from './writing'

/** Finds keys with siblings if hinted handoff is enabled. The search scans all keys, so it runs only on request. */
export function KeysWithCopies({ prefix, merged }: { prefix: Uint8Array; merged: readonly string[] }) {
  const keeps = useKnown((state) => keptPrefixes(state.cluster).length > 0)
  const [found, setFound] = useState<{ keys: Uint8Array[]; known: number } | null>(null)
  const { busy, outcome, write } = useWrite()
  if (!keeps) return null
  const look = () =>
    write(async () => {
      const some = await keys.withCopies(prefix)
      setFound({ keys: some.keys, known: merged.length })
      return `${plural(some.count, 'key')} with siblings.`
    })
  const left = found?.keys.filter((key) => !merged.slice(found.known).includes(escaped(key))) ?? []
  return (
    <section aria-label="Keys with siblings" className="copies">
      <Button className="button" isDisabled={busy} onPress={look}>
        Find keys with siblings
      </Button>
      {(busy || outcome !== null) && <OutcomeView outcome={outcome} busy={busy} />}
      {left.map((key) => (
        <Button key={escaped(key)} className="button mono" onPress={() => open({ kind: 'key', key })}>
          {escaped(key)}
        </Button>
      ))}
    </section>
  )
}

/** Shows a key's siblings, if any, and a form to merge them into one value. */
export function Copies({ name, merged }: { name: Uint8Array; merged: () => void }) {
  const text = new TextDecoder().decode(name)
  const isKept = useKnown((state) => keptPrefixes(state.cluster).some((prefix) => text.startsWith(prefix)))
  const [found, setFound] = useState<keys.Siblings | null>(null)
  const [draft, setDraft] = useState<Draft | null>(null)
  const { busy, outcome, write } = useWrite()
  const load = useCallback(() => keys.siblings(name).then(setFound), [name])
  useEffect(() => {
    if (!isKept) return
    load().catch((error: unknown) => {
      if (!(error instanceof Refused)) throw error // the key editor already reports the error
    })
  }, [isKept, load])
  if (found === null || found.copies.length === 0) return null

  const values = found.copies.filter((copy) => copy !== null)
  const shown = draft ?? draftOf(found.own ?? new Uint8Array())
  const value = bytesOfDraft(shown)
  const wrong = typeof value === 'string' ? value : tooLong('value', value)
  const merge = (made: Uint8Array | null) =>
    write(async () => {
      try {
        await keys.merge(name, made, found.seen)
      } catch (error) {
        if (error instanceof Refused && error.status === 412) await load()
        throw error
      }
      merged()
      return 'Merged.'
    })
  return (
    <Panel title={plural(found.copies.length, 'sibling')} id="copies">
      <p className="soft">Siblings are conflicting values. A node accepted them as hinted writes while another client also wrote the key.</p>
      {found.copies.includes(null) && (
        <p>A delete of this key conflicted with another write and was not applied. To apply it, discard the siblings and delete the key.</p>
      )}
      {values.map(draftOf).map((copy, at) => (
        <div className="value" key={at}>
          <div className="value-head">
            <h3>Sibling {at + 1}</h3>
            <Button className="button" onPress={() => setDraft(copy)}>
              Use sibling {at + 1}
            </Button>
          </div>
          <Area label={`Sibling ${at + 1}, as ${copy.form}`} value={copy.content} />
        </div>
      ))}
      <ValueField draft={shown} change={setDraft} wrong={wrong} whose="Merged" />
      <div className="buttons">
        <Button className="button danger quiet" isDisabled={busy} onPress={() => merge(null)}>
          Discard siblings
        </Button>
        <span className="spring" />
        <Button className="button primary" isDisabled={busy || wrong !== null} onPress={() => typeof value !== 'string' && merge(value)}>
          Merge
        </Button>
      </div>
      <OutcomeView outcome={outcome} busy={busy} />
    </Panel>
  )
}
