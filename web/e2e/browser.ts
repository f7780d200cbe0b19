// Launches the system's Chromium or Firefox in headless mode, and provides checks that apply to every page.
//
// E2E_BROWSER chooses the browser. CHROMIUM and FIREFOX name the programs if they are not on the PATH.

import { hash } from 'node:crypto'
import { existsSync, mkdirSync, readFileSync, rmSync } from 'node:fs'
import { createRequire } from 'node:module'
import { delimiter, join } from 'node:path'
import { type Browser, type BrowserContext, type BrowserContextOptions, type BrowserType, chromium, type Page } from 'playwright-core'
import { expect } from 'vitest'

export const BROWSER = process.env.E2E_BROWSER ?? 'chromium'
export const PATIENCE_MS = 45_000 // for steps that take a second on an idle machine
const AXE = readFileSync(new URL(import.meta.resolve('axe-core/axe.min.js')), 'utf8')
const OUTPUT = join(import.meta.dirname, 'output', BROWSER)
const DOWNLOADS = join(OUTPUT, 'downloads')
/** Errors that are not the page's fault. */
const EXPECTED = [
  'net::ERR', // a test has killed a node
  'the server responded with a status',
  'The Cross-Origin-Opener-Policy header has been ignored', // over plain HTTP to a remote host
  hash('sha256', 'body {}', 'base64'), // Playwright inserts this style for a screenshot in Firefox, and the policy blocks it
]

export async function launched(): Promise<Browser> {
  mkdirSync(OUTPUT, { recursive: true })
  if (BROWSER === 'firefox') {
    // This channel drives a stock Firefox over WebDriver BiDi. It uses Playwright 1.64, because later versions always
    // send `emulation.setMediaFeaturesOverride`, which Firefox 157 and earlier do not know.
    const { firefox } = createRequire(import.meta.url)('playwright-firefox-esr') as { firefox: BrowserType }
    return firefox.launch({ channel: 'moz-firefox', downloadsPath: DOWNLOADS, executablePath: process.env.FIREFOX ?? onPath('firefox-esr', 'firefox') })
  }
  if (BROWSER !== 'chromium') throw new Error(`E2E_BROWSER must be chromium or firefox, not ${BROWSER}`)
  return chromium.launch({
    executablePath: process.env.CHROMIUM ?? onPath('chromium', 'chromium-browser', 'google-chrome'),
    args: ['--disable-gpu', '--disable-quic'],
  })
}

function onPath(...names: string[]): string {
  const directories = process.env.PATH?.split(delimiter) ?? []
  const found = names.flatMap((name) => directories.map((directory) => join(directory, name))).find((path) => existsSync(path))
  if (found === undefined) throw new Error(`${names[0]} is not on the PATH: install it, or set ${BROWSER.toUpperCase()}`)
  return found
}

export type Watched = Page & { complaints: string[] }

/** Opens a page in a new browser profile. */
export async function opened(browser: Browser, url: string, options: BrowserContextOptions = {}): Promise<Watched> {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options })
  if (BROWSER === 'firefox') await context.addInitScript(reportFills)
  return openedTab(context, url)
}

/** Over BiDi, `fill` assigns to `value`. React takes that for its own change and ignores the event, unless it sees a difference. */
function reportFills(): void {
  type Tracked = EventTarget & { value: string; _valueTracker?: { setValue(value: string): void } }
  const report = ({ isTrusted, target }: Event) => isTrusted || (target as Tracked)._valueTracker?.setValue(`not ${(target as Tracked).value}`)
  window.addEventListener('input', report, { capture: true })
}

/** Opens a tab and collects its errors, including Content Security Policy violations. */
export async function openedTab(context: BrowserContext, url: string): Promise<Watched> {
  const page = Object.assign(await context.newPage(), { complaints: [] as string[] })
  page.setDefaultTimeout(PATIENCE_MS)
  const complain = (text: string) => EXPECTED.some((part) => text.includes(part)) || page.complaints.push(text)
  page.on('pageerror', (error) => complain(error.message))
  page.on('console', (message) => message.type() === 'error' && complain(message.text()))
  await page.goto(url)
  return page
}

export async function shot(page: Page, name: string): Promise<void> {
  await page.screenshot({ path: join(OUTPUT, `${name}.png`), fullPage: true })
}

/** Runs `start`, and asserts that the browser saves a file with this name and text. */
export async function expectDownload(page: Page, start: () => Promise<void>, name: string, text: string): Promise<void> {
  if (BROWSER === 'firefox') {
    // Firefox does not report the download of a blob to Playwright.
    const file = join(DOWNLOADS, name)
    rmSync(file, { force: true })
    await start()
    await expect.poll(() => readFileSync(file, 'utf8'), { timeout: PATIENCE_MS }).toBe(text)
  } else {
    const [download] = await Promise.all([page.waitForEvent('download'), start()])
    expect([download.suggestedFilename(), readFileSync(await download.path(), 'utf8')]).toEqual([name, text])
  }
}

type Violation = { id: string; nodes: { html: string; failureSummary: string }[] }

/** Asserts that axe finds no accessibility violations and that the page does not overflow horizontally. */
export async function sound(page: Page): Promise<void> {
  // The Content Security Policy would block axe as a script element, so evaluate it directly.
  await page.evaluate(AXE)
  const found = await page.evaluate(async () => {
    const axe = (window as unknown as { axe: { run(): Promise<{ violations: Violation[] }> } }).axe
    return (await axe.run()).violations
  })
  const said = found.map(({ id, nodes }) => `${id}: ${nodes.map((node) => `${node.html} ${node.failureSummary}`).join('\n')}`)
  expect(said).toEqual([])
  expect(await page.evaluate(() => document.documentElement.scrollWidth - window.innerWidth)).toBeLessThanOrEqual(0)
}
