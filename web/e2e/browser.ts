// Launches the system's Chromium in headless mode, and provides checks that apply to every page.

import { mkdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { type Browser, type BrowserContextOptions, chromium, type Page } from 'playwright-core'
import { expect } from 'vitest'

const AXE = readFileSync(new URL(import.meta.resolve('axe-core/axe.min.js')), 'utf8')
const OUTPUT = join(import.meta.dirname, 'output')
export const PATIENCE_MS = 45_000 // for steps that take a second on an idle machine

export async function launched(): Promise<Browser> {
  mkdirSync(OUTPUT, { recursive: true })
  return chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    args: [
      '--no-sandbox', '--disable-gpu', '--disable-quic', '--no-first-run', '--disable-background-networking',
      '--disable-component-update', '--disable-sync', '--disable-dev-shm-usage',
    ],
  })
}

export type Watched = Page & { complaints: string[] }

/** Opens a page and collects its errors, including Content Security Policy violations. */
export async function opened(browser: Browser, url: string, options: BrowserContextOptions = {}): Promise<Watched> {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options })
  const page = Object.assign(await context.newPage(), { complaints: [] as string[] })
  page.setDefaultTimeout(PATIENCE_MS)
  page.on('pageerror', (error) => page.complaints.push(error.message))
  page.on('console', (message) => {
    // Ignore the network errors that the browser logs when a test kills a node.
    if (message.type() === 'error' && !/net::ERR|the server responded with a status/.test(message.text())) {
      page.complaints.push(message.text())
    }
  })
  await page.goto(url)
  return page
}

export async function shot(page: Page, name: string): Promise<void> {
  await page.screenshot({ path: join(OUTPUT, `${name}.png`), fullPage: true })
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
