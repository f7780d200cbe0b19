// End-to-end tests of the web UI, with a real cluster and a real browser.

import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { launched, opened, shot, sound, type Watched } from './browser'
import { Cluster, type NodeName } from './cluster'

let cluster: Cluster
let browser: Browser
let page: Watched

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
  page = await opened(browser, cluster.page('n1'))
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

const OCTETS = { 'content-type': 'application/octet-stream' }

async function put(key: string, value: Uint8Array | string): Promise<void> {
  const answer = await fetch(`${cluster.page('n1')}kv/${encodeURIComponent(key)}`, { method: 'PUT', headers: OCTETS, body: value as string })
  expect(answer.status).toBe(204)
}

async function seen(text: string | RegExp, on = page): Promise<void> {
  await on.getByText(text).first().waitFor()
}

const view = (name: string, on = page) => on.getByRole('navigation').getByRole('link', { name }).click()

describe('the overview', () => {
  it('is painted within a second', async () => {
    // Take the best of several attempts, because the machine may be under load.
    const paints: number[] = []
    for (let round = 0; round < 4; round++) {
      await page.reload()
      await page.getByRole('heading', { name: 'Nodes' }).waitFor()
      paints.push(await page.evaluate(() => performance.getEntriesByName('first-contentful-paint')[0]?.startTime ?? Infinity))
    }
    expect(Math.min(...paints)).toBeLessThan(1000)
  })

  it('shows nodes, groups, leaders and shards', async () => {
    await seen('3 nodes and 2 groups are healthy')
    await seen('connected to n1')
    const groups = page.getByRole('table').nth(1)
    expect(await groups.getByRole('rowheader').allInnerTexts()).toEqual([
      expect.stringMatching(/^Controller/), expect.stringMatching(/^Group 1/), expect.stringMatching(/^Group 2/),
    ])
    expect(await groups.getByText('leader', { exact: true }).count()).toBe(3)
    expect(await page.getByRole('list', { name: 'Shards by group' }).getByRole('listitem').count()).toBe(16)
    expect(await page.getByRole('table').first().getByText('ALIVE').count()).toBe(3)
    expect(await page.locator('.figures > div').last().innerText()).toMatch(/^Shards\s+16 in configuration 1$/)
    await seen(/leads group 1 in term/)
    await shot(page, 'overview-light')
    await sound(page)
  })

  it('follows the system theme unless the user overrides it', async () => {
    const ground = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor)
    const light = await ground()
    await page.emulateMedia({ colorScheme: 'dark' })
    const dark = await ground()
    expect(dark).not.toBe(light)
    await shot(page, 'overview-dark')
    await sound(page)
    await page.getByRole('button', { name: /^Theme/ }).click()
    await page.getByRole('menuitemradio', { name: 'Light' }).click()
    await expect.poll(ground).toBe(light)
    await page.reload()
    await seen('3 nodes and 2 groups are healthy')
    expect(await ground()).toBe(light)
    await page.getByRole('button', { name: /^Theme/ }).click()
    await page.getByRole('menuitemradio', { name: 'System' }).click()
    await page.emulateMedia({ colorScheme: 'light' })
  })
})

describe('keys', () => {
  it('show binary values as bytes and preserve them', async () => {
    await view('Keys')
    const raw = Uint8Array.from([0, 255, 13, 10, 128])
    const answer = await fetch(`${cluster.page('n1')}kv/bin%00%ff`, { method: 'PUT', headers: OCTETS, body: raw })
    expect(answer.status).toBe(204)
    await page.getByLabel('Key prefix').fill('bin\\x00')
    await page.getByRole('button', { name: 'List' }).click()
    await page.getByRole('option', { name: /^bin\\x00\\xff/ }).click()
    await expect.poll(() => page.getByLabel('Value, as base64').inputValue()).toBe('AP8NCoA=')
    await seen('00 ff 0d 0a 80')
    await sound(page)
    await shot(page, 'keys-binary')
    await page.getByLabel('Value, as base64').fill('AP8NCoAB')
    await page.getByRole('button', { name: 'Save' }).click()
    await seen(/Saved: version \d+/)
    const back = await fetch(`${cluster.page('n2')}kv/bin%00%ff`, { headers: { accept: 'application/octet-stream' } })
    expect([...new Uint8Array(await back.arrayBuffer())]).toEqual([0, 255, 13, 10, 128, 1])
  })

  it('are shown as they change', async () => {
    await page.getByLabel('Key prefix').fill('live/')
    await page.getByRole('button', { name: 'List' }).click()
    await seen('No matching keys')
    await put('live/a', 'one')
    await page.getByRole('option', { name: /live\/a/ }).click()
    await expect.poll(() => page.getByLabel('Value, as text').inputValue()).toBe('one')
    await put('live/a', 'two')
    await expect.poll(() => page.getByLabel('Value, as text').inputValue()).toBe('two')
    await fetch(`${cluster.page('n2')}kv/live%2Fa`, { method: 'DELETE' })
    await page.getByRole('option', { name: /live\/a/ }).waitFor({ state: 'detached' })
  })
})

describe('the charts', () => {
  it('include samples from before the page was opened', async () => {
    const later = await opened(browser, cluster.page('n3'))
    // There are no writes now, so a nonzero peak must come from the nodes' history.
    await later.getByText(/Writes: 0 now, peak [1-9][0-9.,]*/).waitFor({ state: 'attached' })
    await shot(later, 'charts')
    await later.context().close()
  })
})

describe('on a phone', () => {
  it.each(['light', 'dark'] as const)('shows every view, %s', async (colorScheme) => {
    await put('page/03', '3')
    const phone = await opened(browser, cluster.page('n2'), {
      viewport: { width: 360, height: 740 }, colorScheme, hasTouch: true, isMobile: true, reducedMotion: 'reduce',
    })
    await seen('connected to n2', phone)
    for (const name of ['Overview', 'Shards', 'Keys', 'Events']) {
      await view(name, phone)
      await phone.getByRole('heading', { name, level: 1 }).waitFor({ state: 'attached' })
      await sound(phone)
      await shot(phone, `phone-${name.toLowerCase()}-${colorScheme}`)
    }
    await view('Keys', phone)
    await phone.getByRole('option', { name: /^page\/03/ }).tap()
    await expect.poll(() => phone.getByLabel('Value, as text').inputValue()).toBe('3')
    expect(await phone.getByRole('heading', { name: 'page/03' }).evaluate((title) => title.getBoundingClientRect().top)).toBeLessThan(400)
    await sound(phone)
    await shot(phone, `phone-key-${colorScheme}`)
    await phone.getByRole('button', { name: 'Actions', exact: true }).tap()
    await phone.getByRole('menuitem', { name: 'Add a group…' }).tap()
    await phone.getByRole('dialog').getByText(/move from group 1 to group 3/).waitFor()
    await sound(phone)
    await shot(phone, `phone-join-${colorScheme}`)
    expect(phone.complaints).toEqual([])
    await phone.context().close()
  })

  it('also works on a tablet', async () => {
    const tablet = await opened(browser, cluster.page('n3'), { viewport: { width: 768, height: 1024 } })
    await seen('connected to n3', tablet)
    await sound(tablet)
    await shot(tablet, 'tablet-overview')
    await tablet.context().close()
  })
})

describe('when nodes fail', () => {
  it('reports the failed node and its recovery', async () => {
    await view('Overview')
    cluster.kill('n3')
    await seen(/n3 is not responding/)
    await page.getByRole('row', { name: /^n3 (SUSPECT|DEAD) last seen/ }).waitFor()
    await until2Of3()
    await sound(page)
    await shot(page, 'node-silent')
    cluster.restart('n3')
    await seen(/n3 (has restarted|is responding again)/)
    await seen('3 nodes and 2 groups are healthy')
  })

  /** Waits until the page shows that all groups have failed over to the remaining nodes. */
  async function until2Of3(): Promise<void> {
    await page.getByText('2 of 3').first().waitFor()
    await page.locator('.banner').getByText(/^n3 is not responding[^;]*$/).waitFor()
  }

  it('reports that its own node is down, links to the others and reconnects', async () => {
    const own: NodeName = 'n1'
    cluster.kill(own)
    const alert = page.getByRole('alert')
    await alert.getByText('n1, which serves this page, has been unreachable').waitFor()
    expect(await alert.getByRole('link').evaluateAll((links) => links.map((link) => (link as HTMLAnchorElement).href))).toEqual([
      cluster.page('n2'), cluster.page('n3'),
    ])
    expect(await page.getByRole('button', { name: 'Actions', exact: true }).isDisabled()).toBe(true)
    await sound(page)
    await shot(page, 'own-node-lost')
    cluster.restart(own)
    await alert.waitFor({ state: 'detached' })
    await seen('3 nodes and 2 groups are healthy')
    await seen('connected to n1')
  })

  it('shows a pending write while there is no quorum', async () => {
    await put('awaited', 'one')
    await view('Keys')
    await page.getByLabel('Key prefix').fill('awaited')
    await page.getByRole('button', { name: 'List' }).click()
    await page.getByRole('option', { name: /awaited/ }).click()
    await page.getByLabel('Value, as text').fill('two')
    for (const name of ['n2', 'n3'] as const) cluster.signal(name, 'SIGSTOP')
    await page.getByRole('button', { name: 'Save' }).click()
    const outcome = page.getByRole('status', { name: 'Outcome' })
    await outcome.getByText('Working…').waitFor()
    await outcome.getByText('No response yet').waitFor()
    await sound(page)
    await shot(page, 'keys-under-way')
    for (const name of ['n2', 'n3'] as const) cluster.signal(name, 'SIGCONT')
    await outcome.getByText(/Saved: version|Outcome unknown|Not applied/).waitFor()
    await seen('3 nodes and 2 groups are healthy')
  })

  it('detects a hung node that keeps its connections open', async () => {
    cluster.signal('n1', 'SIGSTOP')
    const alert = page.getByRole('alert').getByText(/n1, which serves this page, has been unreachable/)
    await alert.waitFor()
    cluster.signal('n1', 'SIGCONT')
    await alert.waitFor({ state: 'detached' })
    await seen('3 nodes and 2 groups are healthy')
  })

  it('reconnects after a full cluster restart', async () => {
    await put('shared', 'theirs')
    await cluster.stop()
    await page.getByRole('alert').getByText('has been unreachable').waitFor()
    await cluster.start()
    await page.getByRole('alert').first().waitFor({ state: 'detached' })
    await seen('3 nodes and 2 groups are healthy')
    await view('Keys')
    await page.getByLabel('Key prefix').fill('shared')
    await page.getByRole('button', { name: 'List' }).click()
    await page.getByRole('option', { name: /^shared/ }).click()
    await expect.poll(() => page.getByLabel('Value, as text').inputValue()).toBe('theirs')
  })

  it('logs no browser errors', () => {
    expect(page.complaints).toEqual([])
  })
})
