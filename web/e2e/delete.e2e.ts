// End-to-end tests of the key browser's actions on many keys: they apply to what the form says, and report what they did.

import type { Browser } from 'playwright-core'
import { afterAll, afterEach, beforeAll, expect, it } from 'vitest'
import { launched, opened, PATIENCE_MS, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

let cluster: Cluster
let browser: Browser
let page: Watched

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
})

afterEach(async () => {
  expect(page.complaints).toEqual([])
  await page.context().close()
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

const dialog = () => page.getByRole('alertdialog')
const button = (name: string | RegExp) => page.getByRole('button', { name, exact: true })
const names = () => page.locator('.key-name').allInnerTexts()

async function put(...keys: string[]): Promise<void> {
  const init = { method: 'PUT', headers: { 'content-type': 'application/octet-stream' }, body: 'v' }
  await Promise.all(keys.map((key) => fetch(`${cluster.page('n1')}kv/${encodeURIComponent(key)}`, init)))
}

async function stored(prefix: string): Promise<string[]> {
  const { keys } = (await (await fetch(`${cluster.page('n2')}kv?prefix=${prefix}`)).json()) as { keys: { key: string }[] }
  return keys.map(({ key }) => key)
}

async function list(prefix: string): Promise<void> {
  page = await opened(browser, `${cluster.page('n1')}#/keys?prefix=${prefix}`)
  await page.getByText(/^Page 1,/).waitFor()
}

it('deletes every key only after a typed confirmation', async () => {
  await put('any')
  await list('')
  await button('Delete all matching…').click()
  const confirm = button(/^Delete [\d,]+ keys?$/)
  expect(await confirm.isDisabled()).toBe(true)
  await dialog().getByLabel('Type "delete all keys" to confirm').fill('delete all keys')
  await confirm.click()
  await dialog().getByText(/^Deleted [\d,]+ keys?\./).waitFor()
  expect(await stored('')).toEqual([])
})

it('counts and deletes the prefix that is typed but not yet listed, and shows its white space', async () => {
  await put('sp 1', 'sp 2', 'spare', 'spoon')
  await list('sp')
  await page.getByLabel('Key prefix').fill('spa')
  await button('Count').click()
  await page.getByText(/^1 key in total at /).waitFor()
  await expect.poll(names, { timeout: PATIENCE_MS }).toEqual(['spare'])

  await page.getByLabel('Key prefix').fill('sp ')
  expect(await page.getByText('in total').count()).toBe(0)
  await button('Delete all matching…').click()
  await dialog().getByRole('heading', { name: 'Delete 2 keys?' }).waitFor()
  await dialog().getByText('that starts with sp\\x20,').waitFor()
  await expect.poll(names, { timeout: PATIENCE_MS }).toEqual(['sp 1', 'sp 2'])
  await shot(page, 'delete-prefix')
  await sound(page)
  await button('Delete 2 keys').click()
  await dialog().getByText('Deleted 2 keys.').waitFor()
  await button('Close').click()
  await page.getByText('No matching keys').waitFor()
  expect(await stored('sp')).toEqual(['spare', 'spoon'])
})

it('searches for siblings under the typed prefix', async () => {
  await put('cart/1', 'cart/2')
  await list('cart/')
  await page.getByLabel('Key prefix').fill('cart/2')
  await Promise.all([page.waitForRequest(/\/copies\?prefix=cart%2F2$/), button('Find keys with siblings').click()])
  await page.getByText(/^0 keys with siblings/).waitFor()
  await expect.poll(names, { timeout: PATIENCE_MS }).toEqual(['cart/2'])
})

it('deletes only the part of a typed range that has the prefix', async () => {
  await put('range/1', 'range/2', 'range/3', 'ranger')
  await list('range/')
  await page.getByText('Range and order').click()
  await page.getByLabel('Start (inclusive)').fill('range/2')
  await page.getByLabel('End (exclusive)').fill('z')
  expect(await button('Show as records').isDisabled()).toBe(true)
  await button('Delete all matching…').click()
  await button('Delete 2 keys').click()
  await dialog().getByText('Deleted 2 keys.').waitFor()
  expect(await stored('range')).toEqual(['range/1', 'ranger'])
})

it('is not stopped by a double click, and reports what remains after Stop', async () => {
  // A hash tag puts the keys in one shard, so the delete takes one step after another.
  cluster.python(`import shardkv\nwith shardkv.connect() as kv:\n    kv.put_many({f"{{bulk}}/{n}": "" for n in range(5000)})`)
  await list('{bulk}/')
  await button('Delete all matching…').click()
  await button('Delete 5,000 keys').click({ trial: true })
  // Without a quorum, the delete is certain to be still running when it is stopped.
  const followers = ['n2', 'n3'] as const
  for (const name of followers) cluster.signal(name, 'SIGSTOP')
  try {
    await button('Delete 5,000 keys').dblclick()
    await button('Stop').click()
    await dialog().getByText('Stopping').waitFor()
  } finally {
    for (const name of followers) cluster.signal(name, 'SIGCONT')
  }
  const report = await dialog().getByText(/^Stopped after deleting/).innerText()
  const [deleted, remaining] = report.match(/\d[\d,]*/g)!.map((digits) => Number(digits.replaceAll(',', '')))
  const { count } = await (await fetch(`${cluster.page('n1')}count?prefix={bulk}/`)).json()
  expect([deleted, remaining]).toEqual([5000 - count, count])
  expect(count).toBeGreaterThan(0)
  await shot(page, 'delete-stopped')
})

it('can be closed after Stop while the node hangs, and reports later', async () => {
  await put('hung/1')
  await list('hung/')
  await button('Delete all matching…').click()
  await button('Delete 1 key').click({ trial: true })
  cluster.signal('n1', 'SIGSTOP')
  try {
    await button('Delete 1 key').click()
    await button('Stop').click()
    await button('Close').click()
    await dialog().waitFor({ state: 'detached' })
  } finally {
    cluster.signal('n1', 'SIGCONT')
  }
  await page.getByRole('status', { name: 'Actions' }).getByText('Stopped after deleting').waitFor()
})

it('does not claim that nothing was deleted if the delete fails', async () => {
  await put('doomed/1')
  await list('doomed/')
  await button('Delete all matching…').click()
  await button('Delete 1 key').click({ trial: true })
  await page.route(/\/kv\?prefix=doomed%2F$/, (route) => route.continue({ url: `${route.request().url()}&timeout=1` }))
  const followers = ['n2', 'n3'] as const
  for (const name of followers) cluster.signal(name, 'SIGSTOP')
  try {
    await button('Delete 1 key').click()
    await dialog().getByText(/^Outcome unknown: some keys may have been deleted/).waitFor()
    await shot(page, 'delete-failed')
  } finally {
    for (const name of followers) cluster.signal(name, 'SIGCONT')
  }
})
