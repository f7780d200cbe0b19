// Derives the state at a given time, and the event list, from a recording. This module does not use the DOM.

import { listed } from '../model/format'
import { End, type GroupRecord, Kind, Role, type RunRecord, TICKS, Up } from './record'

export type Band = { server: number; from: number; to: number; role: Role; term: number }
export type Stretch = { server: number; from: number; to: number }
export type Slot = { index: number; term: number; text: string }
export type Log = { base: number; slots: Slot[]; applied: number }

/** An event and its description. `great` marks major events. */
export type Moment = { at: number; text: string; servers: number[]; great: boolean; wrong?: boolean }

/** A period in which two servers are both leaders. */
export type Rivalry = { from: number; to: number; servers: [number, number]; terms: [number, number] }

export const clock = (at: number): string => (Math.round((at * 1000) / TICKS) / 1000).toFixed(3)
export const seconds = (at: number): string => `${clock(at)} s`

/** Formats server names, such as `servers 0 and 2` or `n1 and n3`. */
export function named(run: RunRecord, servers: readonly number[]): string {
  const names = servers.map((server) => run.servers[server]!)
  const short = names.map((name) => name.replace(/^server /, ''))
  const told = listed(short)
  if (!names.length || names[0] === short[0]) return told
  return `${names.length > 1 ? 'servers' : 'server'} ${told}`
}

export const endOf = (run: RunRecord): number => Math.max(Math.round(run.seconds * TICKS), 1, ...run.findings.map((one) => one.at ?? 0))

/** Returns every server that was ever in the group, sorted by name. */
export function membersOf(run: RunRecord, group: GroupRecord): number[] {
  const found = new Set(group.roles.map(([, server]) => server))
  const order = new Intl.Collator('en', { numeric: true })
  return [...found].sort((one, other) => order.compare(run.servers[one]!, run.servers[other]!))
}

/** Returns the periods in which each server was in the given state (down or paused). */
export function stretches(run: RunRecord, up: Up): Stretch[] {
  const end = endOf(run)
  const found: Stretch[] = []
  const since = new Map<number, [number, Up | null]>()
  const ends = run.servers.map((_, server): [number, number, null] => [end, server, null])
  for (const [at, server, now] of [...run.ups, ...ends]) {
    const before = since.get(server)
    if (before && before[1] === up && at > before[0]) found.push({ server, from: before[0], to: at })
    since.set(server, [at, now])
  }
  return found
}

/** Returns each server's successive roles, omitting the periods in which it was down. */
export function bands(run: RunRecord, group: GroupRecord): Band[] {
  const end = endOf(run)
  const down = stretches(run, Up.Down)
  const found: Band[] = []
  for (const server of membersOf(run, group)) {
    const own = group.roles.filter((change) => change[1] === server)
    const ends = down.filter((one) => one.server === server)
    own.forEach(([at, , role, term], number) => {
      let [from, to] = [at, own[number + 1]?.[0] ?? end]
      for (const gap of ends) {
        if (gap.to <= from || gap.from >= to) continue
        if (gap.from > from) found.push({ server, from, to: gap.from, role, term })
        from = gap.to
        // A restarted server is a follower until its next recorded role change.
        role = Role.Follower
      }
      if (to > from) found.push({ server, from, to, role, term })
    })
  }
  return found
}

export function rivalries(all: readonly Band[]): Rivalry[] {
  const leading = all.filter((band) => band.role === Role.Leader)
  const found: Rivalry[] = []
  leading.forEach((one, number) => {
    for (const other of leading.slice(number + 1)) {
      const [from, to] = [Math.max(one.from, other.from), Math.min(one.to, other.to)]
      if (one.server !== other.server && from < to) {
        found.push({ from, to, servers: [one.server, other.server], terms: [one.term, other.term] })
      }
    }
  })
  return found
}

export const upAt = (run: RunRecord, at: number): Map<number, Up> => {
  const found = new Map<number, Up>()
  for (const [when, server, up] of run.ups) if (when <= at) found.set(server, up)
  return found
}

const cutsAt = (run: RunRecord, at: number): number[] => run.cuts.findLast(([when]) => when <= at)?.[1] ?? []

/** Returns a predicate that tells whether messages from `source` to `target` are dropped at the given time. */
export function cutAt(run: RunRecord, at: number): (source: number, target: number) => boolean {
  const lost = new Set<string>()
  const pairs = cutsAt(run, at)
  for (let place = 0; place < pairs.length; place += 2) lost.add(`${pairs[place]}>${pairs[place + 1]}`)
  return (source, target) => lost.has(`${source}>${target}`)
}

/** Splits the servers into fully connected, mutually isolated partitions. Returns null if that is impossible. */
export function sides(servers: readonly number[], cut: (source: number, target: number) => boolean): number[][] | null {
  const found: number[][] = []
  for (const server of servers) {
    const side = found.find((one) => !cut(one[0]!, server) && !cut(server, one[0]!))
    if (side) side.push(server)
    else found.push([server])
  }
  const place = new Map(found.flatMap((side, number) => side.map((server) => [server, number] as const)))
  const simple = servers.every((one) => servers.every((other) => one === other || cut(one, other) === (place.get(one) !== place.get(other))))
  return simple ? found : null
}

/** Describes the network partitions at the given time. */
export function toldSides(run: RunRecord, servers: readonly number[], at: number): string {
  const cut = cutAt(run, at)
  const found = sides(servers, cut)
  if (found?.length === 1) return 'the network is fully connected'
  if (found) {
    const alone = found.filter((side) => side.length === 1).flat()
    const together = found.filter((side) => side.length > 1)
    if (together.length === 1) return `${named(run, alone)} ${alone.length > 1 ? 'are each' : 'is'} partitioned from the others`
    if (!together.length) return 'all servers are isolated'
    return `the network is split into ${found.length} partitions: ${found.map((side) => side.map((one) => named(run, [one]).replace(/^server /, '')).join(' ')).join(' | ')}`
  }
  const lost = servers.flatMap((target) => {
    const from = servers.filter((source) => source !== target && cut(source, target))
    return from.length ? [`${named(run, [target])} cannot receive from ${named(run, from).replace(/^servers? /, '')}`] : []
  })
  return lost.slice(0, 3).join('; ') + (lost.length > 3 ? ' ...' : '')
}

/** Returns the periods in which a server was partitioned, with the peers it could not reach. */
export function cutOffs(run: RunRecord, server: number, members: readonly number[]): { from: number; to: number; others: number[] }[] {
  const end = endOf(run)
  const found: { from: number; to: number; others: number[] }[] = []
  run.cuts.forEach(([at], number) => {
    const cut = cutAt(run, at)
    const others = members.filter((other) => other !== server && (cut(server, other) || cut(other, server)))
    const to = run.cuts[number + 1]?.[0] ?? end
    const last = found.at(-1)
    if (last && last.to === at && last.others.join() === others.join()) last.to = to
    else if (others.length && to > at) found.push({ from: at, to, others })
  })
  return found
}

/** Reconstructs a server's log at the given time. */
export function logAt(run: RunRecord, group: GroupRecord, server: number, at: number): Log {
  let base = 0
  let slots: Slot[] = []
  for (const [when, who, newBase, first, flat] of group.logs) {
    if (when > at) break
    if (who !== server) continue
    slots = slots.filter((slot) => slot.index > newBase && slot.index < first)
    base = newBase
    for (let place = 0; place < flat.length; place += 2) {
      slots.push({ index: first + place / 2, term: flat[place]!, text: run.texts[flat[place + 1]!] ?? '' })
    }
  }
  let applied = 0
  for (const [when, who, index] of group.applied) {
    if (when > at) break
    if (who === server) applied = index
  }
  return { base, slots, applied }
}

/** Returns the indexes at which two servers have applied different entries. */
export function clashes(logs: readonly Log[]): Set<number> {
  const known = new Map<number, Slot>()
  const found = new Set<number>()
  for (const log of logs) {
    for (const slot of log.slots) {
      if (slot.index > log.applied) continue
      const other = known.get(slot.index)
      if (other && (other.text !== slot.text || (other.term !== slot.term && other.term > 0 && slot.term > 0))) found.add(slot.index)
      known.set(slot.index, slot)
    }
  }
  return found
}

const range = (first: number, last: number): string => (first === last ? `index ${first}` : `indexes ${first} to ${last}`)

/** Returns the events of the run in chronological order. */
export function moments(run: RunRecord, group: GroupRecord): Moment[] {
  const members = membersOf(run, group)
  const inGroup = new Set(members)
  const found: Moment[] = []
  const tell = (at: number, text: string, servers: number[], great: boolean): void => void found.push({ at, text, servers, great })

  const before = new Map<number, [Role, number]>()
  for (const [at, server, role, term] of group.roles) {
    const [was, wasIn] = before.get(server) ?? [Role.Follower, 0]
    before.set(server, [role, term])
    const who = named(run, [server])
    if (role === Role.Leader) {
      const granted = group.messages.filter((one) => one[2] === Kind.Vote && one[3] === server && one[5] === term && one[6] === End.Granted)
      const by = granted.length ? `, with votes from ${named(run, granted.map((one) => one[4])).replace(/^servers? /, '')}` : ''
      tell(at, `${who} becomes leader in term ${term}${by}`, [server], true)
    } else if (role === Role.Candidate) tell(at, `${who} requests votes in term ${term}`, [server], false)
    else if (was === Role.Leader) tell(at, `${who} steps down${term > wasIn ? ` after seeing term ${term}` : ''}`, [server], true)
  }

  const ups = new Map<number, Up>()
  for (const [at, server, up] of run.ups) {
    const was = ups.get(server)
    ups.set(server, up)
    if (!inGroup.has(server) || was === undefined) continue
    const what = up === Up.Down ? 'goes down' : up === Up.Paused ? 'is paused' : was === Up.Paused ? 'resumes' : 'restarts from its persisted state'
    tell(at, `${named(run, [server])} ${what}`, [server], true)
  }

  let told = 'the network is fully connected'
  for (const [at] of run.cuts) {
    const now = toldSides(run, members, at)
    if (now !== told) tell(at, now, [], true)
    told = now
  }

  const logs = new Map<number, { base: number; terms: number[] }>()
  for (const [at, server, base, first, flat] of group.logs) {
    const log = logs.get(server) ?? { base: 0, terms: [] }
    const last = log.base + log.terms.length
    const who = named(run, [server])
    if (first <= last && first > base) {
      tell(at, `${who} truncates ${range(first, last)}${flat.length ? ' to match the leader’s log' : ''}`, [server], true)
    }
    const until = first + flat.length / 2 - 1
    if (flat.length) {
      const term = flat[flat.length - 2]!
      const leads = group.roles.findLast((change) => change[0] <= at && change[1] === server)?.[2] === Role.Leader
      tell(at, leads ? `${who} appends ${commands(run, flat)} at ${range(first, until)}` : `${who} stores ${range(first, until)} from term ${term}`, [server], false)
    }
    const kept = log.terms.slice(Math.max(base - log.base, 0), Math.max(first - log.base - 1, 0))
    logs.set(server, { base, terms: [...kept, ...flat.filter((_, place) => place % 2 === 0)] })
  }

  let highest = 0
  for (const [at, server, index] of group.applied) {
    if (index <= highest) continue
    tell(at, `${range(highest + 1, index)} committed: ${named(run, [server])} applies it first`.replace(/(indexes [^:]*): (.*) it /, '$1: $2 them '), [server], false)
    highest = index
  }
  for (const [at, text] of run.notes) tell(at, text, [], false)
  for (const { text, at } of run.findings) if (at !== null) found.push({ at, text, servers: [], great: true, wrong: true })
  const end = endOf(run)
  return found.filter((one) => one.at <= end).sort((one, other) => one.at - other.at || Number(one.wrong ?? false) - Number(other.wrong ?? false))
}

function commands(run: RunRecord, flat: readonly number[]): string {
  const texts = flat.filter((_, place) => place % 2 === 1).map((text) => run.texts[text] ?? '').filter((text) => text && text !== '·')
  if (!texts.length) return flat.length === 2 ? 'an entry' : `${flat.length / 2} entries`
  return texts.length > 3 ? `${texts.slice(0, 2).join(', ')} and ${texts.length - 2} more` : texts.join(', ')
}

/** Returns the start time of a view that ends at `until` and includes `great` major events. */
export function opening(all: readonly Moment[], until: number, great: number): number {
  const before = all.filter((one) => one.great && one.at < until)
  return Math.max(0, Math.min(before.at(-great)?.at ?? 0, until - TICKS / 2))
}

/** Returns the group to show first: the one named in a finding, or else any group that has servers. */
export function firstGroup(run: RunRecord): GroupRecord | undefined {
  const by = run.findings.map((one) => one.group || /\bgroup \d+\b/.exec(one.text)?.[0])
  const alive = run.groups.filter((group) => group.roles.length > 0)
  // Group 0 is the controller, which usually has fewer events of interest.
  return alive.find((group) => by.includes(group.name)) ?? alive.find((group) => group.name !== 'group 0') ?? alive[0]
}
