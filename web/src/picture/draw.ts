// Renders the overview strip, the timeline lanes and the network diagram as SVG strings.

import {
  type Band, type Moment, bands, cutAt, cutOffs, endOf, membersOf, moments, named, rivalries, seconds, stretches, upAt,
} from './model'
import { Blame, End, type GroupRecord, Kind, Role, type RunRecord, TICKS, Up } from './record'

export type View = { from: number; to: number; width: number }

/** Precomputed data about a run that does not depend on the view. */
export type Scene = {
  run: RunRecord
  group: GroupRecord
  members: number[]
  bands: Band[]
  moments: Moment[]
  end: number
}

export function sceneOf(run: RunRecord, group: GroupRecord): Scene {
  return { run, group, members: membersOf(run, group), bands: bands(run, group), moments: moments(run, group), end: endOf(run) }
}

const TERMS = 8 // number of term colors, which then repeat
const LANE = 62
const BAND = 32
const TOP = 46 // space for the time axis and the violation label
const SIGN = 6.4 // approximate character width in pixels
const CLIENT = 21
const CLIENTS_MAX = 12
const APPENDS_MAX = 160 // more arrows than this in one view are unreadable
const VOTES_MAX = 80
const DOT = 22

export const termClass = (term: number): string => (term > 0 ? `t${(term - 1) % TERMS}` : 'tz')
export const gutter = (width: number): number => (width < 640 ? 34 : 88)

export const escaped = (text: string): string =>
  text.replace(/[&<>"]/g, (sign) => ({ '&': '&amp;', '<': '&lt;', '>': '&gt;', '"': '&quot;' })[sign]!)

export const short = (name: string): string => name.replace(/^server /, 'S')
const px = (number: number): string => String(Math.round(number * 10) / 10)

export function scale(view: View): (at: number) => number {
  const left = gutter(view.width)
  const room = view.width - left - 10
  return (at) => left + ((at - view.from) / (view.to - view.from)) * room
}

export const momentAt = (view: View, x: number): number => {
  const left = gutter(view.width)
  return view.from + ((x - left) / (view.width - left - 10)) * (view.to - view.from)
}

function axis(view: View, height: number): string {
  const at = scale(view)
  const span = (view.to - view.from) / TICKS
  const wanted = span / Math.max(view.width / 110, 2)
  const power = 10 ** Math.floor(Math.log10(wanted))
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((one) => one >= wanted)!
  const digits = Math.max(0, -Math.floor(Math.log10(step) + 1e-9))
  const lines: string[] = []
  for (let number = Math.ceil(view.from / TICKS / step); number * step * TICKS <= view.to; number++) {
    const x = px(at(number * step * TICKS))
    lines.push(`<line class="grid" x1="${x}" x2="${x}" y1="${TOP - 8}" y2="${height}"/><text class="tick" x="${x}" y="${TOP - 14}">${(number * step).toFixed(digits)} s</text>`)
  }
  return lines.join('')
}

const hatch = `<defs>
<pattern id="cut" width="7" height="7" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><rect class="cut-under" width="7" height="7"/><rect class="cut-over" width="3.5" height="7"/></pattern>
<pattern id="ask" width="9" height="9" patternUnits="userSpaceOnUse" patternTransform="rotate(45)"><rect class="ask-over" width="4" height="9"/></pattern>
<marker id="tip" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" markerHeight="7" orient="auto-start-reverse"><path class="tip" d="M0 0 8 4 0 8z"/></marker>
<marker id="tip-lost" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" markerHeight="7" orient="auto-start-reverse"><path class="tip-lost" d="M0 0 8 4 0 8z"/></marker>
<marker id="tip-thin" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="6" markerHeight="6" orient="auto-start-reverse"><path class="tip-thin" d="M0 1 8 4 0 7z"/></marker>
</defs>`

export type Drawn = { svg: string; height: number }

/** Renders the timeline, with one lane per server. */
export function lanes(scene: Scene, view: View): Drawn {
  const { run, members } = scene
  const at = scale(view)
  const left = gutter(view.width)
  const row = new Map(members.map((server, number) => [server, TOP + number * LANE]))
  const seen = (from: number, to: number): boolean => to >= view.from && from <= view.to
  const box = (from: number, to: number): [number, number] => {
    const x = Math.max(at(from), left)
    return [x, Math.max(Math.min(at(to), view.width - 10) - x, 1)]
  }
  const parts: string[] = []

  for (const server of members) {
    const y = row.get(server)!
    const name = run.servers[server]!
    parts.push(`<text class="lane" x="${left < 60 ? 4 : 8}" y="${y + 21}">${escaped(left < 60 ? short(name) : name)}</text>`)
  }
  for (const band of scene.bands) {
    if (!seen(band.from, band.to)) continue
    const [x, width] = box(band.from, band.to)
    const y = row.get(band.server)!
    const what = ['follower', 'candidate', 'leader'][band.role]!
    parts.push(`<rect class="band ${what} ${termClass(band.term)}" x="${px(x)}" y="${y}" width="${px(width)}" height="${BAND}"/>`)
    if (band.role === Role.Candidate) parts.push(`<rect fill="url(#ask)" x="${px(x)}" y="${y}" width="${px(width)}" height="${BAND}"/>`)
    const words = band.role === Role.Leader ? [`leader, term ${band.term}`, `leader t${band.term}`, String(band.term)] : band.role === Role.Candidate ? [`candidate, term ${band.term}`, 'candidate', 'cand.', '?'] : [`term ${band.term}`, String(band.term)]
    const fits = words.find((text) => text.length * SIGN + 12 <= width)
    if (fits) parts.push(`<text class="words ${what}" x="${px(x + 6)}" y="${y + 21}">${fits}</text>`)
  }
  for (const [up, what] of [[Up.Down, 'down'], [Up.Paused, 'paused']] as const) {
    for (const gap of stretches(run, up)) {
      const y = row.get(gap.server)
      if (y === undefined || !seen(gap.from, gap.to)) continue
      const [x, width] = box(gap.from, gap.to)
      parts.push(`<rect class="${up === Up.Down ? 'down' : 'paused'}" x="${px(x)}" y="${y}" width="${px(width)}" height="${BAND}" rx="3"/>`)
      if (width > what.length * SIGN + 12) parts.push(`<text class="words down-words" x="${px(x + 6)}" y="${y + 21}">${what}</text>`)
    }
  }
  const down = stretches(run, Up.Down)
  for (const server of members) {
    const y = row.get(server)! + BAND + 2
    for (const cut of cutOffs(run, server, members)) {
      if (!seen(cut.from, cut.to)) continue
      // Do not mark a server as partitioned while it is down.
      if (down.some((one) => one.server === server && one.from <= cut.from && one.to >= cut.to)) continue
      const [x, width] = box(cut.from, cut.to)
      const from = cut.others.length === members.length - 1 ? 'all' : named(run, cut.others).replace(/^servers? /, '')
      const texts = [`partitioned from ${from}`, 'partitioned']
      const text = texts.find((one) => one.length * 5.6 + 10 <= width)
      parts.push(`<rect fill="url(#cut)" x="${px(x)}" y="${y}" width="${px(width)}" height="6"><title>${escaped(named(run, [server]))}: partitioned from ${escaped(from)}</title></rect>`)
      if (text) parts.push(`<text class="cut-words" x="${px(x + 2)}" y="${y + 17}">${escaped(text)}</text>`)
    }
  }
  parts.push(...arrows(scene, view, row), ...applies(scene, view, row))

  let height = TOP + members.length * LANE
  const both = rivalries(scene.bands).filter((one) => seen(one.from, one.to))
  if (both.length) {
    let room = view.width - 10 // right edge available for labels; violations are placed first
    for (const one of both.sort((one, other) => Number(other.terms[0] === other.terms[1]) - Number(one.terms[0] === one.terms[1]) || other.from - one.from)) {
      const [x, width] = box(one.from, one.to)
      const same = one.terms[0] === one.terms[1]
      const words = same
        ? [`TWO LEADERS IN TERM ${one.terms[0]}`, 'TWO LEADERS']
        : [`two leaders, in terms ${Math.min(...one.terms)} and ${Math.max(...one.terms)}: the old leader cannot commit`, 'leaders in different terms: allowed', 'two leaders']
      const free = (text: string): boolean => text.length * (same ? 8 : 5.9) <= (same ? view.width - left : room - x)
      const text = words.find(free) ?? ''
      const end = x + text.length * 8 > view.width - 10 && same
      room = Math.min(room, (end ? view.width - 10 - text.length * 8 : x) - 8)
      parts.push(
        `<rect class="${same ? 'rivals-wrong' : 'rivals'}" x="${px(x)}" y="${height}" width="${px(Math.max(width, 2))}" height="6" rx="2"/>`,
        `<text class="${same ? 'rivals-words-wrong' : 'rivals-words'}" x="${px(end ? view.width - 10 : x)}" y="${height + 19}"${end ? ' text-anchor="end"' : ''}>${text}</text>`,
      )
    }
    height += 28
  }
  const clients = spans(scene, view, height)
  parts.push(clients.svg)
  height += clients.height
  const rule = scene.run.findings.filter((one) => one.at !== null && one.at >= view.from && one.at <= view.to).sort((one, other) => one.at! - other.at!)
  const flags = rule.map(({ at: when, text }) => {
    const x = at(when!)
    const words = `${seconds(when!)}: ${text}`
    const room = view.width - 20
    if (view.width < 640) return `<line class="rule" x1="${px(x)}" x2="${px(x)}" y1="18" y2="${height}"/><text class="flag" x="${px(Math.min(x, view.width - 4))}" y="13" text-anchor="end">${seconds(when!)}</text>`
    const fits = words.length * 6.9 > room ? `${words.slice(0, Math.floor(room / 6.9) - 1)}…` : words
    const turned = x + fits.length * 6.9 > view.width - 4
    const from = turned ? Math.max(x, fits.length * 6.9 + 8) : x
    return `<line class="rule" x1="${px(x)}" x2="${px(x)}" y1="18" y2="${height}"/><text class="flag" x="${px(from)}" y="13"${turned ? ' text-anchor="end"' : ''}>${escaped(fits)}</text>`
  })
  return { svg: hatch + axis(view, height) + parts.join('') + flags.slice(0, 1).join(''), height: height + 4 }
}

function arrows({ group }: Scene, view: View, row: Map<number, number>): string[] {
  const at = scale(view)
  const seen = group.messages.filter(([began, ended]) => began <= view.to && Math.max(began, ended) >= view.from)
  const appends = seen.filter((one) => one[2] !== Kind.Vote)
  const votes = seen.filter((one) => one[2] === Kind.Vote)
  const crowded = votes.length > VOTES_MAX // if so, show only the requests that got a response
  const shown = [...(appends.length <= APPENDS_MAX ? appends : []), ...votes.filter((one) => !crowded || one[6] !== End.Silence)]
  return shown.flatMap(([began, ended, kind, source, target, term, end]) => {
    const [from, to] = [row.get(source), row.get(target)]
    if (from === undefined || to === undefined || began < view.from) return []
    const lost = end === End.Silence
    const half = lost ? began + TICKS / 200 : began + (ended - began) / 2
    const [y1, y2] = from < to ? [from + BAND, to] : [from, to + BAND]
    const [x1, x2] = [at(began), Math.min(at(half), at(began) + 26)]
    const what = kind === Kind.Vote ? 'vote' : 'append'
    const said = ['no response', 'replied', 'granted', 'rejected'][end]!
    const asks = ['RequestVote', 'AppendEntries or heartbeat', 'InstallSnapshot'][kind]!
    return [`<line class="${what} ${lost ? 'lost' : said}" x1="${px(x1)}" y1="${y1}" x2="${px(x2)}" y2="${y2}" marker-end="url(#tip${kind === Kind.Vote ? (lost ? '-lost' : '') : '-thin'})"><title>${asks} in term ${term}: ${said}</title></line>`]
  })
}

/** Renders a dot for each applied index. Overlapping dots are merged and show the last index. */
function applies({ group }: Scene, view: View, row: Map<number, number>): string[] {
  const at = scale(view)
  const last = new Map<number, { x: number; index: number }>()
  const dots: { x: number; y: number; index: number }[] = []
  for (const [when, server, index] of group.applied) {
    const y = row.get(server)
    if (y === undefined || index === 0 || when < view.from || when > view.to) continue
    const x = at(when)
    const before = last.get(server)
    if (before && x - before.x < DOT) {
      before.index = index
      continue
    }
    const dot = { x, y: y + BAND - 1, index }
    last.set(server, dot)
    dots.push(dot)
  }
  return dots.map(({ x, y, index }) => {
    const half = 3.5 + 2.9 * String(index).length
    return `<g class="applied"><title>applied up to index ${index}</title><rect x="${px(x - half)}" y="${y - 6.5}" width="${px(2 * half)}" height="13" rx="6.5"/><text x="${px(x)}" y="${y + 3.2}">${index}</text></g>`
  })
}

/** Renders a bar for each client operation, from invocation to response. */
function spans({ run, end }: Scene, view: View, top: number): Drawn {
  const at = scale(view)
  const seen = run.spans.filter(([, , began, ended]) => began <= view.to && (ended < 0 ? end : ended) >= view.from)
  if (!seen.length) return { svg: '', height: 0 }
  const left = gutter(view.width)
  const blamed = new Set(run.spans.filter((one) => one[4] !== Blame.None).map(([client]) => client))
  const all = [...new Set(seen.map(([client]) => client))].sort((one, other) => Number(blamed.has(other)) - Number(blamed.has(one)) || one.localeCompare(other, 'en', { numeric: true }))
  const clients = all.slice(0, Math.max(CLIENTS_MAX, blamed.size))
  const row = new Map(clients.map((client, number) => [client, top + 8 + number * CLIENT]))
  const parts = clients.map((client) => `<text class="client" x="${left < 60 ? 4 : 8}" y="${row.get(client)! + 12}">${escaped(left < 60 ? client.replace(/^(clerk|client) /, 'c') : client)}</text>`)
  for (const [client, text, began, ended, blame] of seen) {
    const y = row.get(client)
    if (y === undefined) continue
    const x = Math.max(at(began), left)
    const width = Math.max(Math.min(at(ended < 0 ? end : ended), view.width - 10) - x, 2)
    const what = ['', ' contradicts', ' without-place'][blame]!
    const fits = Math.floor((width - 6) / 5.9)
    const words = fits >= text.length ? text : fits > 5 ? `${text.slice(0, fits - 1)}…` : ''
    parts.push(`<g class="span${what}${ended < 0 ? ' open' : ''}"><title>${escaped(`${client}: ${text}${ended < 0 ? ' (no response)' : ''}`)}</title><rect x="${px(x)}" y="${y}" width="${px(width)}" height="${CLIENT - 5}" rx="2"/>${words && `<text x="${px(x + 4)}" y="${y + 11.5}">${escaped(words)}</text>`}</g>`)
  }
  const hidden = all.length - clients.length
  if (hidden) parts.push(`<text class="client" x="${left}" y="${top + 18 + clients.length * CLIENT}">and ${hidden} more clients</text>`)
  return { svg: parts.join(''), height: 12 + (clients.length + Number(hidden > 0)) * CLIENT }
}

/** Renders the overview strip for the whole run. */
export function strip({ bands: all, members, run, end }: Scene, width: number): Drawn {
  const at = scale({ from: 0, to: end, width })
  const high = members.length > 5 ? 4 : 6
  const parts = all.map(({ server, from, to, role, term }) => {
    const y = 3 + members.indexOf(server) * (high + 1)
    return `<rect class="band ${['follower', 'candidate', 'leader'][role]!} ${termClass(term)}" x="${px(at(from))}" y="${y}" width="${px(Math.max(at(to) - at(from), 0.6))}" height="${high}"/>`
  })
  const height = 6 + members.length * (high + 1)
  const rules = run.findings.flatMap((one) => (one.at === null ? [] : [`<line class="rule" x1="${px(at(one.at))}" x2="${px(at(one.at))}" y1="0" y2="${height}"/>`]))
  return { svg: parts.join('') + rules.join(''), height }
}

/** Renders the network at the given time: servers on a ring, with a line for each working link. */
export function ring({ run, group, members, bands: all }: Scene, at: number): string {
  const cut = cutAt(run, at)
  const up = upAt(run, at)
  const radius = members.length > 5 ? 82 : 74
  const place = new Map(members.map((server, number) => {
    const angle = (2 * Math.PI * number) / members.length - Math.PI / 2
    return [server, [120 + radius * Math.cos(angle), 108 + radius * Math.sin(angle)] as const]
  }))
  const isDown = (server: number): boolean => up.get(server) === Up.Down
  const parts: string[] = []
  members.forEach((one, number) => {
    for (const other of members.slice(number + 1)) {
      if (isDown(one) || isDown(other)) continue
      const [there, back] = [!cut(one, other), !cut(other, one)]
      if (!there && !back) continue
      const [from, to] = there ? [one, other] : [other, one]
      const [[x1, y1], [x2, y2]] = [place.get(from)!, place.get(to)!]
      const half = there && back ? [x2, y2] : [x1 + (x2 - x1) * 0.78, y1 + (y2 - y1) * 0.78]
      parts.push(`<line class="hears${there && back ? '' : ' one-way'}" x1="${px(x1)}" y1="${px(y1)}" x2="${px(half[0]!)}" y2="${px(half[1]!)}"${there && back ? '' : ' marker-end="url(#tip)"'}/>`)
    }
  })
  for (const [began, ended, kind, source, target, term, end] of group.messages) {
    const until = ended < 0 || end === End.Silence ? began + TICKS / 100 : ended
    if (began > at || until < at || !place.has(source) || !place.has(target)) continue
    const share = Math.min(2 * ((at - began) / Math.max(until - began, 1)), 1) * 0.5 + 0.22
    const [[x1, y1], [x2, y2]] = [place.get(source)!, place.get(target)!]
    parts.push(`<circle class="flying ${kind === Kind.Vote ? 'asking' : ''} ${termClass(term)}" cx="${px(x1 + (x2 - x1) * share)}" cy="${px(y1 + (y2 - y1) * share)}" r="4.5"/>`)
  }
  for (const server of members) {
    const [x, y] = place.get(server)!
    const band = all.find((one) => one.server === server && one.from <= at && at < one.to) ?? all.findLast((one) => one.server === server && one.from <= at)
    const role = isDown(server) ? 'down' : ['follower', 'candidate', 'leader'][band?.role ?? 0]!
    const name = short(run.servers[server]!)
    parts.push(`<g class="node ${role} ${termClass(band?.term ?? 0)}">${role === 'leader' ? `<circle class="halo" cx="${px(x)}" cy="${px(y)}" r="24"/>` : ''}<circle cx="${px(x)}" cy="${px(y)}" r="19"/>${role === 'candidate' ? `<circle fill="url(#ask)" cx="${px(x)}" cy="${px(y)}" r="19"/>` : ''}<text x="${px(x)}" y="${px(y + 1)}">${escaped(name)}</text><text class="term" x="${px(x)}" y="${px(y + 11.5)}">${isDown(server) ? 'down' : `t${band?.term ?? 0}`}</text></g>`)
  }
  return parts.join('')
}
