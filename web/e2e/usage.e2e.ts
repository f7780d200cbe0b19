// End-to-end tests of the Usage view and of the shard map's load and size colors.

import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { launched, opened, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

let cluster: Cluster
let browser: Browser
let page: Watched

async function put(key: string, size: number): Promise<void> {
  const init = { method: 'PUT', headers: { 'content-type': 'application/octet-stream' }, body: 'x'.repeat(size) }
  expect((await fetch(`${cluster.page('n1')}kv/${key}`, init)).status).toBe(204)
}

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
  for (let n = 0; n < 24; n++) await put(`user/${n % 3}/${n}`, 500 * n)
  for (let n = 0; n < 8; n++) await put('counter', 1)
  page = await opened(browser, `${cluster.page('n1')}#/usage`)
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

it('shows the largest and the busiest keys, and descends into a prefix', async () => {
  await page.getByRole('table', { name: 'Most written keys' }).getByRole('link', { name: 'counter' }).waitFor()
  expect(await page.getByRole('table', { name: 'Largest keys' }).getByRole('link').first().innerText()).toBe('user/2/23')
  await shot(page, 'usage')
  await sound(page)
  const prefixes = page.getByRole('table', { name: 'Largest prefixes' })
  await prefixes.getByRole('link', { name: 'user/' }).click()
  await page.getByText('24 keys').waitFor()
  expect(await prefixes.getByRole('link').allInnerTexts()).toEqual(['user/2/', 'user/1/', 'user/0/'])
  await prefixes.getByRole('link', { name: 'user/1/' }).click()
  await page.reload()
  await page.getByText(/^8 keys/).waitFor()
  await page.getByRole('button', { name: 'Up one level' }).click()
  await page.getByText('24 keys').waitFor()
  await page.goBack()
  await page.getByText(/^8 keys/).waitFor()
  expect(await page.getByLabel('Prefix', { exact: true }).inputValue()).toBe('user/1/')
  await page.setViewportSize({ width: 360, height: 740 })
  await shot(page, 'usage-phone')
  await sound(page)
  await page.setViewportSize({ width: 1440, height: 900 })
})

it.each([['Load', 'light', /writes\/s/], ['Size', 'light', /keys?, /], ['Size', 'dark', /keys?, /]] as const)(
  'colors the shard map by %s in the %s theme',
  async (coloring, colorScheme, figure) => {
    await page.emulateMedia({ colorScheme })
    await page.getByRole('navigation').getByRole('link', { name: 'Shards' }).click()
    await page.getByRole('radio', { name: coloring }).click()
    await page.locator('.tile.heat5').filter({ hasText: figure }).first().click()
    expect(await page.getByRole('list', { name: 'Color scale' }).getByRole('listitem').count()).toBe(6)
    await shot(page, `shards-${coloring.toLowerCase()}-${colorScheme}`)
    await sound(page)
    expect(page.complaints).toEqual([])
  },
)
