// End-to-end tests of the address: Back, reload and links, paging, and the guard for unsaved text.

import type { Browser } from 'playwright-core'
import { afterAll, afterEach, beforeAll, expect, it } from 'vitest'
import { launched, opened, PATIENCE_MS, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

const FILL = `
import shardkv
with shardkv.connect() as kv:
    kv.put_many({f"page/{n:03}": str(n) for n in range(120)})
    kv.put_many({f"tree/{name}": name for name in ["a", "b/1", "b/2", "c", "d"]})
`
const PHONE = { viewport: { width: 360, height: 740 }, hasTouch: true, isMobile: true }
const PATIENT = { timeout: PATIENCE_MS }

let cluster: Cluster
let browser: Browser
let page: Watched

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
  cluster.python(FILL)
})

afterEach(async () => {
  expect(page.complaints).toEqual([])
  await page.context().close()
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

async function visit(fragment: string, options = {}): Promise<void> {
  page = await opened(browser, cluster.page('n1') + fragment, options)
}

const seen = (text: string | RegExp) => page.getByText(text).first().waitFor()
const button = (name: string) => page.getByRole('button', { name, exact: true })
const row = (key: string) => page.getByRole('option', { name: new RegExp(`^${key}`) })
const view = (name: string) => page.getByRole('navigation').getByRole('link', { name }).click()
const names = () => page.locator('.key-name').allInnerTexts()
const fragment = () => new URL(page.url()).hash

it('keeps the prefix, the page and the key through a reload, Back and the links to the views', async () => {
  await visit('#/keys')
  await page.getByLabel('Key prefix').fill('page/')
  await button('List').click()
  await seen('Page 1, 50 keys')
  await button('Next').click()
  await row('page/099').scrollIntoViewIfNeeded()
  await button('Next').click()
  await row('page/105').click()
  for (const comeBack of [() => page.reload(), () => view('Events').then(() => page.goBack()), () => view('Events').then(() => view('Keys'))]) {
    await comeBack()
    await seen('Page 3, 20 keys')
    await page.getByRole('heading', { name: 'page/105' }).waitFor()
    expect(await page.getByLabel('Key prefix').inputValue()).toBe('page/')
  }
  await button('Previous').click()
  await seen('Page 2, 50 keys')
  expect((await names())[0]).toBe('page/050')
})

it('opens the next page at its top, and labels it correctly after a double click', async () => {
  await visit('#/keys?prefix=page/')
  await row('page/049').scrollIntoViewIfNeeded()
  const held = Promise.withResolvers<void>()
  await page.route(/token=/, (route) => held.promise.then(() => route.continue()))
  await button('Next').dblclick()
  held.resolve()
  await seen('Page 2, 50 keys')
  expect((await names())[0]).toBe('page/050')
  expect(await page.getByRole('listbox').evaluate((list) => list.scrollTop)).toBe(0)
})

it('browses by level, by range and in reverse, and keeps all of that in the address', async () => {
  await visit('#/keys?prefix=tree/')
  await page.getByText('Range and order').click()
  await page.getByLabel('End (exclusive)').fill('tree/d')
  await page.getByLabel('Delimiter').fill('/')
  await page.getByLabel('Order', { exact: true }).selectOption('descending')
  await button('List').click()
  await page.reload()
  await expect.poll(names, PATIENT).toEqual(['tree/c', 'tree/b/', 'tree/a'])
  expect(await page.getByLabel('End (exclusive)').isVisible()).toBe(true)
  await button('Count').click()
  await seen(/^4 keys in total at /)
  await shot(page, 'keys-range')
  await sound(page)
  await row('tree/b/').click()
  await expect.poll(names, PATIENT).toEqual(['tree/b/2', 'tree/b/1'])
  await button('Up one level').click()
  await seen('Page 1, 3 entries')
  await page.goBack()
  await expect.poll(() => page.getByLabel('Key prefix').inputValue()).toBe('tree/b/')
})

it('keeps unsaved text without asking while the key stays open', async () => {
  await visit('#/keys/page%2F001?prefix=page/')
  const value = page.getByLabel('Value, as text')
  await value.fill('edited')
  await button('Next').click()
  await seen('Page 2, 50 keys')
  await button('Show as records').click()
  await page.getByRole('link', { name: 'List keys' }).click()
  await page.getByLabel('Key prefix').fill('tree/')
  await button('List').click()
  await seen('Page 1, 5 keys')
  await page.goBack()
  await seen('Page 1, 50 keys')
  expect([await value.inputValue(), await page.getByRole('alertdialog').count()]).toEqual(['edited', 0])
})

it('leaves the history as it was if the user declines to drop unsaved text', async () => {
  await visit('#/keys?prefix=tree/')
  for (const key of ['tree/a', 'tree/c', 'tree/d']) await row(key).click()
  await page.goBack()
  const value = page.getByLabel('Value, as text')
  await expect.poll(() => value.inputValue(), PATIENT).toBe('c')
  await value.fill('edited')
  for (const leave of [() => page.goBack(), () => page.goForward(), () => view('Events'), () => row('tree/a').click()]) {
    await leave()
    await button('Keep editing').click()
    await expect.poll(fragment).toBe('#/keys/tree%2Fc?prefix=tree/')
    expect(await value.inputValue()).toBe('edited')
  }
  await page.goForward()
  await button('Discard changes').click()
  await expect.poll(() => value.inputValue(), PATIENT).toBe('d')
  await page.goBack()
  await page.goBack()
  await expect.poll(() => value.inputValue(), PATIENT).toBe('a')
})

it('keeps the filter of the events, and finds the elections of the controller', async () => {
  await visit('#/constructor')
  await page.getByRole('heading', { name: 'Nodes' }).waitFor()
  await view('Events')
  await button('Elections').click()
  await page.getByLabel('Search events').pressSequentially('controller election')
  await page.reload()
  await seen(/leads the controller in term/)
  expect(await page.getByText(/group \d/).count()).toBe(0)
  expect(await button('Elections').getAttribute('aria-pressed')).toBe('true')
  await page.goBack()
  await page.getByRole('heading', { name: 'Nodes' }).waitFor()
})

it('keeps a key open after a double click', async () => {
  await visit('#/keys?prefix=tree/')
  await row('tree/a').dblclick()
  await page.getByLabel('Value, as text').waitFor()
  expect(fragment()).toBe('#/keys/tree%2Fa?prefix=tree/')
})

it('keeps the selected shard and the colors of the map', async () => {
  await visit('#/shards')
  await page.getByRole('radio', { name: 'Load' }).click()
  await row('Shard 3,').click()
  await page.reload()
  await page.getByRole('group', { name: 'Shard 3' }).getByText('reads/s').waitFor()
})

it('opens a view at its top on a phone, and keeps first columns and the focus in sight', async () => {
  await visit('#/', PHONE)
  const table = page.getByRole('region', { name: 'Table of nodes' })
  const edge = async () => (await table.getByRole('rowheader').first().boundingBox())!.x
  const before = await edge()
  await table.evaluate((scroller) => scroller.scrollTo(200, 0))
  expect(await edge()).toBe(before)
  await shot(page, 'phone-scrolled')

  const link = page.getByRole('link', { name: 'Manage shards' })
  await link.evaluate((element) => window.scrollBy(0, element.getBoundingClientRect().top - 10))
  await link.focus()
  expect((await link.boundingBox())!.y).toBeGreaterThanOrEqual((await page.getByRole('banner').boundingBox())!.height)

  await view('Shards')
  expect(await page.evaluate(() => window.scrollY)).toBe(0)
})

it('shows new keys without a watch, marks the rows as old while the node is down, and recovers', async () => {
  await visit('#/')
  await page.route(/\/watch\?/, (route) => route.abort())
  await page.goto(`${cluster.page('n1')}#/keys?prefix=late/`)
  await seen('No matching keys')
  cluster.command(['put', 'late/1', 'v'])
  await row('late/1').waitFor()
  cluster.kill('n1')
  const old = page.getByText(/^Not updated since/)
  await old.waitFor()
  expect(await names()).toEqual(['late/1'])
  expect(await page.getByRole('link', { name: 'n2' }).getAttribute('href')).toBe(`${cluster.page('n2')}#/keys?prefix=late/`)
  await shot(page, 'keys-old')
  cluster.restart('n1')
  await old.waitFor({ state: 'detached' })
  await seen('3 nodes and 2 groups are healthy')
})

it('shows the size of an outage, and that a node restarted alone does not know it', async () => {
  await visit('#/')
  await seen('3 nodes and 2 groups are healthy')
  for (const name of ['n2', 'n3'] as const) cluster.signal(name, 'SIGSTOP')
  try {
    await page.getByRole('status', { name: 'Cluster status' }).getByText(/^0 of 16 shards served; .*the controller has no leader/).waitFor()
    expect(await page.locator('.figures > div').last().innerText()).toMatch(/^Shards\s+0 of 16 served$/)
    await shot(page, 'outage')
    await sound(page)
    cluster.kill('n1')
    cluster.restart('n1')
    await page.locator('.figures').getByText('configuration unknown').waitFor()
  } finally {
    for (const name of ['n2', 'n3'] as const) cluster.signal(name, 'SIGCONT')
  }
  await seen('3 nodes and 2 groups are healthy')
})
