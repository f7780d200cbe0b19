import { type FormEvent, useEffect, useMemo, useState } from 'react'
import { Button, ListBox, ListBoxItem } from 'react-aria-components'
import * as keys from '../api/keys'
import { Refused } from '../api/http'
import { whoami } from '../api/login'
import { watch } from '../api/watch'
import { bytesOf, complaint, escaped, unescaped } from '../model/bytes'
import { plural } from '../model/format'
import type { Heard } from '../model/news'
import { narrowed, readablePrefixes } from '../model/permissions'
import { everyRecord, type RecordQuery } from '../model/records'
import { shardOf } from '../model/routing'
import { EVERYTHING, isValid, parentOf } from '../model/selection'
import { shardsOf } from '../model/state'
import type { Open } from '../model/places'
import { DeletePrefix } from './DeletePrefix'
import { KeyPanel } from './KeyPanel'
import { Count, RangeFields } from './KeyRange'
import { Records } from './Records'
import { Field } from './fields'
import { GroupName, Mark, Panel } from './parts'
import { KeysWithSiblings } from './Siblings'
import { useKnown } from './store'
import { open, showRecords, useOpen, useRecordQuery } from './views'

const GATHERED_MS = 300 // changes within this interval are batched into one reload of the list

/** The key browser. It starts at the first prefix that the user may read. */
export function Keys() {
  const [readable, setReadable] = useState<readonly string[] | null>(null)
  const query = useRecordQuery()
  useEffect(() => {
    whoami().then(
      (user) => setReadable(readablePrefixes(user).map((prefix) => escaped(bytesOf(prefix)))),
      (error: unknown) => {
        if (!(error instanceof Refused)) throw error
        setReadable(['']) // the listing then reports what is wrong
      },
    )
  }, [])
  return (
    <>
      <h1 className="unseen">Keys</h1>
      {readable?.length === 0 ? (
        <Panel title="Keys" id="keys">
          <p className="soft">
            You do not have permission to read any keys. An operator can grant it with <code>shardkv user set</code>.
          </p>
        </Panel>
      ) : (
        readable !== null && (query === null ? <Browser readable={readable} /> : <RecordBrowser query={query} />)
      )}
    </>
  )
}

/** Returns the latest batch of changes to the keys under a prefix. */
function useHeard(prefix: Uint8Array): Heard {
  const [heard, setHeard] = useState<Heard>({ keys: new Set(), number: 0 })
  useEffect(() => {
    let gathered = new Set<string>()
    let timer: number | undefined
    const end = watch(prefix, (news) => {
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

/** The records of a query as a table, which has the whole width until a key is opened. */
function RecordBrowser({ query }: { query: RecordQuery }) {
  const heard = useHeard(useMemo(() => unescaped(query.prefix), [query.prefix]))
  const [round, setRound] = useState(0)
  const shown = useOpen()
  return (
    <div className={shown.kind === 'nothing' ? undefined : 'keys-view'}>
      <Records query={query} changes={heard.number + round} />
      {shown.kind !== 'nothing' && (
        <KeyPanel shown={shown} heard={heard} changed={() => setRound((before) => before + 1)} />
      )}
    </div>
  )
}

/** `readable` holds the escaped prefixes that the user may read; there is at least one. */
function Browser({ readable }: { readable: readonly string[] }) {
  const [prefix, setPrefix] = useState(narrowed('', readable))
  const [asked, setAsked] = useState(() => unescaped(prefix))
  const [typed, setTyped] = useState(EVERYTHING)
  const [selection, setSelection] = useState(EVERYTHING)
  const [tokens, setTokens] = useState<readonly (string | null)[]>([null])
  const [page, setPage] = useState<keys.Page | null>(null)
  const [refused, setRefused] = useState<string | null>(null)
  const [round, setRound] = useState(0)
  const [busy, setBusy] = useState(true)
  const heard = useHeard(asked)
  const shown = useOpen()
  const token = tokens[tokens.length - 1] ?? null
  const wrong = complaint(prefix)

  useEffect(() => {
    if (heard.number === 0) return
    let current = true
    keys.list(asked, selection, token).then(
      (found) => {
        if (current) setPage(found)
      },
      (error: unknown) => {
        if (!(error instanceof Refused)) throw error // the next change refreshes the list
      },
    )
    return () => {
      current = false
    }
  }, [asked, selection, token, heard])

  useEffect(() => {
    let current = true
    setBusy(true)
    keys.list(asked, selection, token).then(
      (found) => {
        if (!current) return
        setBusy(false)
        setPage(found)
        setRefused(null)
      },
      (error: unknown) => {
        if (!(error instanceof Refused)) throw error
        if (!current) return
        setBusy(false)
        setPage(null)
        setRefused(error.message)
      },
    )
    return () => {
      current = false
    }
  }, [asked, selection, token, round])

  const show = (wanted: string) => {
    setPrefix(wanted)
    setTokens([null])
    setAsked(unescaped(wanted))
    setRound(round + 1)
  }
  const search = (event: FormEvent) => {
    event.preventDefault()
    if (wrong !== null || !isValid(typed)) return
    setSelection(typed)
    show(narrowed(prefix, readable))
  }
  const parent = escaped(parentOf(asked, unescaped(selection.delimiter)))
  const mayGoUp = selection.delimiter !== '' && asked.length > 0 && readable.some((each) => parent.startsWith(each))
  const again = () => setRound((before) => before + 1)

  return (
    <div className="keys-view">
      <Panel
        title="Keys"
        id="keys"
        aside={
          <Button className="button" onPress={() => open({ kind: 'new' })}>
            New key…
          </Button>
        }
      >
        <form role="search" onSubmit={search}>
          <div className="find">
            <Field label="Key prefix" value={prefix} onChange={setPrefix} placeholder="all keys" wrong={wrong} mono />
            <Button type="submit" className="button">
              List
            </Button>
          </div>
          <RangeFields value={typed} onChange={setTyped} />
        </form>
        <div className="prefixes">
          {mayGoUp && (
            <Button className="button" onPress={() => show(parent)}>
              Up one level
            </Button>
          )}
          <Button className="button" isDisabled={wrong !== null} onPress={() => showRecords(everyRecord(narrowed(prefix, readable)))}>
            Show as records
          </Button>
          <Count key={round} noun="key" load={() => keys.count(asked, selection)} />
          {selection.start === '' && selection.end === '' && <DeletePrefix prefix={asked} changed={again} />}
        </div>
        {!readable.includes('') && (
          <div className="prefixes" role="group" aria-label="Your prefixes">
            <span className="soft small">Your prefixes</span>
            {readable.map((each) => (
              <Button key={each} className="button mono" onPress={() => show(each)}>
                {each}
              </Button>
            ))}
          </div>
        )}
        {refused !== null && (
          <p className="refused" role="alert">
            <Mark tone="bad" /> {refused}
          </p>
        )}
        {page !== null && <KeyList page={page} shown={shown} heard={heard.keys} enter={show} />}
        <div className="pager">
          <Button className="button" isDisabled={tokens.length < 2} onPress={() => setTokens(tokens.slice(0, -1))}>
            Previous
          </Button>
          <span className="soft small" role="status">
            {busy ? 'Loading…' : page === null ? '' : page.rows.length === 0 ? 'No matching keys' : `Page ${tokens.length}, ${page.rows.some((row) => row.isPrefix) ? plural(page.rows.length, 'entry', 'entries') : plural(page.rows.length, 'key')}`}
          </span>
          <Button className="button" isDisabled={!page?.token} onPress={() => setTokens([...tokens, page?.token ?? null])}>
            Next
          </Button>
        </div>
        <KeysWithSiblings prefix={asked} />
      </Panel>
      <KeyPanel shown={shown} heard={heard} changed={again} />
    </div>
  )
}

type ListProps = { page: keys.Page; shown: Open; heard: ReadonlySet<string>; enter: (prefix: string) => void }

function KeyList({ page, shown, heard, enter }: ListProps) {
  const shards = useKnown(shardsOf)
  const rows = page.rows.map((row) => ({ id: escaped(row.key), ...row }))
  return (
    <ListBox
      className="key-list"
      aria-label="Matching keys"
      selectionMode="single"
      selectedKeys={rows.filter((row) => !row.isPrefix && shown.kind === 'key' && row.id === escaped(shown.key)).map((row) => row.id)}
      onSelectionChange={(chosen) => {
        const row = chosen === 'all' ? undefined : rows.find((each) => chosen.has(each.id))
        if (row?.isPrefix) enter(row.id)
        else open(row === undefined ? { kind: 'nothing' } : { kind: 'key', key: row.key })
      }}
      items={rows}
      dependencies={[shards, heard]}
    >
      {(row) => {
        const shard = shards.length > 0 && !row.isPrefix ? shardOf(row.key, shards.length) : null
        const owner = shard === null ? null : (shards[shard]?.owner ?? null)
        return (
          <ListBoxItem
            id={row.id}
            textValue={row.id}
            className={heard.has(row.id) ? 'key-row fresh' : 'key-row'}
          >
            <span className="key-name mono">{row.id}</span>
            <span className="soft small">{row.isPrefix ? 'prefix ›' : `version ${row.version}`}</span>
            {shard !== null && (
              <span className="small key-place">
                <GroupName gid={owner} />
              </span>
            )}
          </ListBoxItem>
        )
      }}
    </ListBox>
  )
}
