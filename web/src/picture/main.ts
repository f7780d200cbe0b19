// The run viewer. It shows violations, a timeline, the Raft logs at the cursor and the event list.

import './picture.css'
import { escaped, lanes, momentAt, ring, scale, type Scene, sceneOf, short, strip, termClass, type View } from './draw'
import { clashes, clock, firstGroup, logAt, type Moment, named, opening, rivalries, seconds, toldSides, upAt } from './model'
import { Role, type RunRecord, TICKS, Up } from './record'

const GREAT_AT_FIRST = 12 // number of major events in the initial view
const PLAY_MS = 900
const SLOTS_MAX = 60 // log entries shown at a time
const TOLD = 40 // events listed around the cursor

const run = JSON.parse(document.getElementById('record')!.textContent!) as RunRecord
const root = document.getElementById('picture')!

const html = (text: string): string => escaped(text)

function findings(): string {
  if (!run.findings.length) return `<section class="finding right"><p class="what">No violations were found in this run.</p></section>`
  return run.findings
    .map((one, number) => `<section class="finding">
      <p class="what">${one.at === null ? '' : `<button class="jump" data-at="${one.at}">${seconds(one.at)}</button> `}${number && one.at !== null ? 'Earlier cause: ' : ''}${html(one.text)}</p>
      ${one.hint ? `<p class="hint">${html(one.hint[0]!.toUpperCase() + one.hint.slice(1))}. <span class="source">${html(one.source)}</span></p>` : ''}
    </section>`)
    .join('')
}

root.innerHTML = `
<header><h1>${html(run.about.title)}</h1><p class="soft">seed <span class="mono">${html(run.about.seed)}</span></p></header>
${findings()}
<section class="panel timeline" aria-label="Timeline">
  <svg class="strip" role="img" aria-label="Overview of the run; click to jump to a time"></svg>
  <svg class="lanes" role="img" aria-label="Role of each server over time"></svg>
  <div class="bar">
    <span class="buttons">
      <button data-go="first" title="First event (Home)" aria-label="First event">⇤</button>
      <button data-go="back" title="Previous event (left arrow)" aria-label="Previous event">←</button>
      <button data-go="play" class="wide" title="Play or pause (space)">Play</button>
      <button data-go="on" title="Next event (right arrow)" aria-label="Next event">→</button>
      <button data-go="last" title="Last event (End)" aria-label="Last event">⇥</button>
      <button data-go="in" title="Zoom in (+)" aria-label="Zoom in">+</button>
      <button data-go="out" title="Zoom out (-)" aria-label="Zoom out">−</button>
      <button data-go="all" class="wide" title="Show the whole run (0)">All</button>
    </span>
    ${run.groups.filter((group) => group.roles.length).length > 1 ? `<label class="groups">Group <select>${run.groups.filter((group) => group.roles.length).map((group) => `<option>${html(group.name)}</option>`).join('')}</select></label>` : ''}
    <p class="now" aria-live="polite"></p>
  </div>
</section>
<div class="below">
  <section class="panel"><h2>Network</h2><svg class="ring" viewBox="0 0 240 222" role="img" aria-label="Network connectivity"></svg><p class="sides soft"></p></section>
  <section class="panel logs"><h2>Raft logs <span class="soft when"></span></h2><div class="scroll" tabindex="0" role="region" aria-label="Raft logs"></div><p class="soft small key">Each box is a log entry, colored by term, with the term above the command. <b class="framed">Outlined</b> entries are known to be committed and have been applied on that server.</p></section>
  <section class="panel story"><h2>Events</h2><ol tabindex="0" aria-label="Events"></ol></section>
</div>
<details class="panel"><summary>How to read this page</summary>
<p>Each server has a lane, and each term has a color. A band is solid for a leader, pale for a follower, striped for a candidate and dark while the server is down. Stripes below a lane show when the server was partitioned and from which peers. Thick arrows are vote requests, drawn red and dashed if there was no response. Thin arrows carry entries and heartbeats. A numbered dot shows the last applied index. The red line marks the violation.</p>
<p>Use the left and right arrow keys to step through events, and hold Shift to step through major events only. Press Space to play or pause, + and − to zoom, and 0 to show the whole run. Click a lane to jump to that time.</p>
</details>
<footer class="soft small">To replay this run: <code>${html(run.about.again)}</code></footer>`

const find = <T extends Element>(selector: string): T => root.querySelector<T>(selector)!
const svg = { strip: find<SVGSVGElement>('.strip'), lanes: find<SVGSVGElement>('.lanes'), ring: find<SVGSVGElement>('.ring') }

let scene: Scene
let view: View
let cursor: number // index of the event at or before the current time
let at: number
let playing: ReturnType<typeof setInterval> | undefined

function show(group: RunRecord['groups'][number]): void {
  scene = sceneOf(run, group)
  // Start at the first violation. Without one, start where two leaders overlap, or else at the end of the run.
  const wrong = scene.moments.findIndex((moment) => moment.wrong)
  const [both] = rivalries(scene.bands)
  cursor = wrong >= 0 ? wrong : both ? scene.moments.findLastIndex((moment) => moment.at <= both.from) : scene.moments.length - 1
  const right = root.querySelector('.finding.right')
  if (right && both) {
    const [one, other] = [...both.terms].sort((one, other) => one - other)
    right.innerHTML = `<p class="what"><button class="jump" data-at="${both.from}">${seconds(both.from)}</button> ${html(named(run, both.servers))} are both leaders, in terms ${one} and ${other}</p>
      <p class="hint">No violations were found. Raft allows this: the old leader can no longer reach a quorum, so it cannot commit new entries. It steps down as soon as it sees the higher term. <span class="source">Raft, section 5.1</span></p>`
  }
  at = scene.moments[cursor]?.at ?? scene.end
  const from = opening(scene.moments, at, GREAT_AT_FIRST)
  const after = wrong < 0 && both ? both.to - at + TICKS / 4 : (at - from) * 0.06
  view = { from, to: Math.min(at + after, scene.end * 1.02), width: svg.lanes.clientWidth || 900 }
  drawAll()
}

function drawAll(): void {
  view.width = Math.max(svg.lanes.clientWidth, 280)
  put(svg.strip, strip(scene, view.width))
  put(svg.lanes, lanes(scene, view))
  drawCursor()
}

function put(into: SVGSVGElement, drawn: { svg: string; height: number }): void {
  into.setAttribute('viewBox', `0 0 ${view.width} ${drawn.height}`)
  into.style.height = `${drawn.height}px`
  into.innerHTML = drawn.svg
}

function mark(into: SVGSVGElement, text: string): void {
  into.querySelector('.cursor')?.remove()
  into.insertAdjacentHTML('beforeend', `<g class="cursor">${text}</g>`)
}

function drawCursor(): void {
  const high = (one: SVGSVGElement): number => one.viewBox.baseVal.height
  const x = scale(view)(at)
  mark(svg.lanes, x < 0 ? '' : `<line x1="${x}" x2="${x}" y1="22" y2="${high(svg.lanes)}"/><path d="M${x - 6} 22h12l-6 8z"/>`)
  const whole = scale({ from: 0, to: scene.end, width: view.width })
  const [from, to] = [whole(Math.max(view.from, 0)), whole(Math.min(view.to, scene.end))]
  mark(svg.strip, `<rect class="window" x="${from}" y="0.5" width="${Math.max(to - from, 3)}" height="${high(svg.strip) - 1}" rx="3"/><line x1="${whole(at)}" x2="${whole(at)}" y1="0" y2="${high(svg.strip)}"/>`)
  svg.ring.innerHTML = ring(scene, at)
  find('.sides').textContent = toldSides(run, scene.members, at)
  find('.when').textContent = `at ${seconds(at)}`
  const moment = scene.moments[cursor]
  find('.now').textContent = moment && moment.at === at ? `${seconds(at)}: ${moment.text}` : seconds(at)
  drawLogs()
  drawStory()
}

function drawLogs(): void {
  const { members, group } = scene
  const logs = members.map((server) => logAt(run, group, server, at))
  const wrong = clashes(logs)
  const last = Math.max(1, ...logs.map((log) => log.base + log.slots.length))
  const first = Math.max(1, Math.min(last - SLOTS_MAX + 1, ...wrong))
  const indexes = Array.from({ length: Math.min(last - first + 1, SLOTS_MAX) }, (_, place) => first + place)
  const up = upAt(run, at)
  const head = `<tr><th scope="col">index</th>${indexes.map((index) => `<th scope="col"${wrong.has(index) ? ' class="clash"' : ''}>${index}</th>`).join('')}</tr>`
  const rows = logs.map((log, number) => {
    const server = members[number]!
    const band = scene.bands.findLast((one) => one.server === server && one.from <= at)
    const what = up.get(server) === Up.Down ? 'down' : `${['follower', 'candidate', 'leader'][band?.role ?? 0]!} t${band?.term ?? 0}`
    const slots = new Map(log.slots.map((slot) => [slot.index, slot]))
    const cells = indexes.map((index) => {
      const slot = slots.get(index)
      if (!slot) return index <= log.base ? '<td><span class="slot compacted" title="compacted into the snapshot">▪</span></td>' : '<td></td>'
      const marks = [index <= log.applied ? 'committed' : '', wrong.has(index) ? 'clash' : ''].join(' ')
      return `<td><span class="slot ${termClass(slot.term)} ${marks}" title="index ${index}, term ${slot.term}: ${html(slot.text)}">${slot.term || '?'}<small>${html(slot.text.length > 6 ? `${slot.text.slice(0, 5)}…` : slot.text)}</small></span></td>`
    })
    const own = log.base + log.slots.length
    const far = own < last && last - first > 8 ? ` <span class="role">(ends at ${own})</span>` : ''
    return `<tr><th scope="row">${html(short(run.servers[server]!))} <span class="role ${['', 'asks', 'leads'][band?.role ?? Role.Follower]!}">${what}</span>${far}</th>${cells.join('')}</tr>`
  })
  const place = find<HTMLElement>('.logs .scroll')
  const known = at >= group.logsFrom
  place.innerHTML = known && group.logs.length ? `<table>${head}${rows.join('')}</table>` : `<p class="soft">${group.logs.length ? `Logs were recorded starting at ${seconds(group.logsFrom)}.` : 'No logs were recorded. Either nothing was proposed, or the recorder cannot access this implementation’s logs.'}</p>`
  const clash = place.querySelector<HTMLElement>('th.clash')
  place.scrollLeft = clash ? clash.offsetLeft - place.clientWidth / 2 : place.scrollWidth
}

function drawStory(): void {
  const list = find<HTMLOListElement>('.story ol')
  const first = Math.max(0, cursor - TOLD / 2)
  const item = (moment: Moment, number: number): string =>
    `<li class="${moment.great ? 'great' : ''}${moment.wrong ? ' wrong' : ''}"${first + number === cursor ? ' aria-current="true"' : ''}><button data-moment="${first + number}" tabindex="-1"><span class="mono">${clock(moment.at)}</span> ${html(moment.text)}</button></li>`
  list.innerHTML = scene.moments.slice(first, first + TOLD).map(item).join('')
  const current = list.querySelector<HTMLElement>('[aria-current]')
  if (current) list.scrollTop = current.offsetTop - list.clientHeight / 2
}

/** Moves the cursor to an event and scrolls the view to it. */
function go(to: number): void {
  cursor = Math.min(Math.max(to, 0), scene.moments.length - 1)
  at = scene.moments[cursor]?.at ?? 0
  follow()
}

function follow(): void {
  const wide = view.to - view.from
  if (at < view.from || at > view.to) {
    view.from = Math.max(0, at - wide / 2)
    view.to = view.from + wide
    drawAll()
  } else drawCursor()
}

/** Moves the cursor to a time and selects the preceding event. */
function goTo(when: number): void {
  at = Math.min(Math.max(when, 0), scene.end)
  const next = scene.moments.findIndex((moment) => moment.at > at)
  cursor = Math.max((next < 0 ? scene.moments.length : next) - 1, 0)
  follow()
}

function step(by: 1 | -1, great: boolean): void {
  let to = cursor + by
  while (great && scene.moments[to] && !scene.moments[to]!.great) to += by
  go(to)
}

function zoom(by: number, around = at): void {
  const wide = Math.min(Math.max((view.to - view.from) * by, TICKS / 200), scene.end * 1.02)
  const share = Math.min(Math.max((around - view.from) / (view.to - view.from), 0), 1)
  view.from = Math.max(0, around - share * wide)
  view.to = view.from + wide
  drawAll()
}

function play(on: boolean): void {
  clearInterval(playing)
  playing = on ? setInterval(() => (cursor >= scene.moments.length - 1 ? play(false) : step(1, false)), PLAY_MS) : undefined
  find('[data-go=play]').textContent = on ? 'Pause' : 'Play'
}

const doings: Record<string, (great: boolean) => void> = {
  first: () => go(0),
  back: (great) => step(-1, great),
  on: (great) => step(1, great),
  last: () => go(scene.moments.length - 1),
  in: () => zoom(0.5),
  out: () => zoom(2),
  all: () => zoom(Infinity),
  play: () => play(playing === undefined),
}
const keys: Record<string, string> = {
  ArrowLeft: 'back', ArrowRight: 'on', Home: 'first', End: 'last', ' ': 'play', '+': 'in', '=': 'in', '-': 'out', '0': 'all',
}

root.addEventListener('click', (event) => {
  const pressed = (event.target as Element).closest<HTMLElement>('[data-go], [data-at], [data-moment]')
  if (!pressed) return
  const { go: what, at: when, moment } = pressed.dataset
  if (what !== 'play') play(false)
  if (what) doings[what]!(event.shiftKey)
  if (when) goTo(Number(when))
  if (moment) go(Number(moment))
})

document.addEventListener('keydown', (event) => {
  const what = keys[event.key]
  const inside = event.target as Element
  if (!what || event.ctrlKey || event.metaKey || event.altKey || inside.closest('select')) return
  if (event.key === ' ' && inside.closest('button, summary')) return // Space activates the focused control
  event.preventDefault()
  if (what !== 'play') play(false)
  doings[what]!(event.shiftKey)
})

for (const [where, all] of [[svg.lanes, false], [svg.strip, true]] as const) {
  const moved = (event: PointerEvent): void => {
    const x = event.clientX - where.getBoundingClientRect().left
    goTo(momentAt(all ? { from: 0, to: scene.end, width: view.width } : view, x))
  }
  where.addEventListener('pointerdown', (event) => {
    if (event.button !== 0) return
    play(false)
    moved(event)
    if (event.pointerType === 'mouse') where.setPointerCapture(event.pointerId)
  })
  where.addEventListener('pointermove', (event) => {
    if (where.hasPointerCapture(event.pointerId)) moved(event)
  })
}
svg.lanes.addEventListener('wheel', (event) => {
  if (!event.ctrlKey) return // let the page scroll
  event.preventDefault()
  zoom(event.deltaY > 0 ? 1.25 : 0.8, momentAt(view, event.clientX - svg.lanes.getBoundingClientRect().left))
}, { passive: false })

root.querySelector('select')?.addEventListener('change', (event) => {
  show(run.groups.find((group) => group.name === (event.target as HTMLSelectElement).value)!)
})

const group = firstGroup(run)
if (group) {
  const select = root.querySelector('select')
  if (select) select.value = group.name
  show(group)
  new ResizeObserver(() => view.width !== Math.max(svg.lanes.clientWidth, 280) && drawAll()).observe(svg.lanes)
}
