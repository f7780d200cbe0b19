// Streams: any number of tabs stay current, and say so when they are not.

import type { Browser, Page, Request } from 'playwright-core'
import { afterAll, afterEach, beforeAll, beforeEach, expect, it } from 'vitest'
import { launched, opened, openedTab, PATIENCE_MS, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

const PATIENT = { timeout: PATIENCE_MS }

let cluster: Cluster
let browser: Browser
let page: Watched

/** Browsers treat this form of the loopback address like a remote host: its pages are not a secure context. */
const address = () => `${cluster.page('n1').replace('127.0.0.1', '[::ffff:7f00:1]')}#/keys`

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
})

beforeEach(async () => {
  page = await opened(browser, address())
})

afterEach(async () => {
  expect(page.complaints).toEqual([])
  await page.context().close()
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

const connection = (on: Page, words: RegExp) => on.getByRole('status', { name: 'Connection' }).getByText(words).waitFor()
const listed = (on: Page, key: string) => on.getByRole('option', { name: new RegExp(key) })

async function put(key: string, body: string): Promise<void> {
  const headers = { 'content-type': 'application/octet-stream' }
  expect((await fetch(`${cluster.page('n1')}kv/${key}`, { method: 'PUT', headers, body })).status).toBe(204)
}

async function list(on: Page, prefix: string): Promise<void> {
  await on.getByLabel('Key prefix').fill(prefix)
  await on.getByRole('button', { name: 'List', exact: true }).click()
}

it('serves ten tabs with ten prefixes, also after the tab that read the streams has closed', async () => {
  expect(await page.evaluate(() => isSecureContext)).toBe(false)
  const tabs: Watched[] = []
  for (let number = 0; number < 10; number++) {
    await put(`tab${number}/first`, 'old')
    const tab = await openedTab(page.context(), address())
    await list(tab, `tab${number}/`)
    tabs.push(tab)
  }
  for (const number of tabs.keys()) await put(`tab${number}/second`, 'new')
  for (const [number, tab] of tabs.entries()) await listed(tab, `tab${number}/second`).waitFor()

  await tabs.pop()!.close()
  const first = tabs[0]!
  await listed(first, 'tab0/first').click()
  await first.getByLabel(/^Value, as/).fill('edited')
  await first.getByRole('button', { name: 'Save', exact: true }).click()
  await first.getByText(/^Saved/).waitFor()

  cluster.signal('n1', 'SIGSTOP')
  try {
    for (const tab of tabs) await connection(tab, /^disconnected from n1/)
  } finally {
    cluster.signal('n1', 'SIGCONT')
  }
  for (const tab of tabs) await connection(tab, /^connected to n1/)
  expect(tabs.flatMap((tab) => tab.complaints)).toEqual([])
})

it('keeps one watch open across a value that contains a line separator', async () => {
  const watches: Request[] = []
  page.on('request', (request) => request.url().endsWith('/watch?prefix=separator') && watches.push(request))
  await list(page, 'separator')
  await expect.poll(() => watches.length, PATIENT).toBe(1)
  for (const key of ['separator1', 'separator2']) {
    await put(key, 'one\u2028two')
    await listed(page, key).waitFor()
  }
  expect(watches).toHaveLength(1)
})

it('shows a lost quorum in the header of a phone', async () => {
  await page.setViewportSize({ width: 360, height: 740 })
  await connection(page, /^connected to n1/)
  for (const node of ['n2', 'n3'] as const) cluster.signal(node, 'SIGSTOP')
  try {
    await connection(page, /^outage/)
    expect(await page.locator('header .dot').count()).toBe(0)
    await sound(page)
    await shot(page, 'header-outage')
  } finally {
    for (const node of ['n2', 'n3'] as const) cluster.signal(node, 'SIGCONT')
  }
  await connection(page, /^connected to n1/)
})
