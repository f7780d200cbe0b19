// End-to-end tests of the web UI with authentication: login, permissions and session revocation.

import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { launched, opened, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

const PASSWORD = 'correct horse battery'
const WELL = '3 nodes and 2 groups are healthy'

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

const seen = (text: string | RegExp) => page.getByText(text).first().waitFor()
const asked = () => seen('This cluster requires authentication.')

async function logIn(name: string, secret: string): Promise<void> {
  await page.getByLabel('Username', { exact: true }).fill(name)
  await page.getByLabel('Password or token').fill(secret)
  await page.keyboard.press('Enter')
}

async function write(key: string): Promise<void> {
  await page.getByRole('navigation').getByRole('link', { name: 'Keys' }).click()
  await page.getByRole('button', { name: 'New key…' }).click()
  await page.getByLabel('Key', { exact: true }).fill(key)
  await page.getByLabel('Value, as text').fill('hello')
  await page.getByRole('button', { name: 'Write' }).click()
}

it('shows the login form as soon as authentication is enabled', async () => {
  await seen(WELL)
  cluster.command(['user', 'add', 'ops', '--operate', '--password'], `${PASSWORD}\n`)
  cluster.command(['access', 'on', '--yes'])
  await asked()
  expect(await page.getByRole('table').count()).toBe(0)
  await sound(page)
  await shot(page, 'login')
})

it('accepts only the correct password and does not store it', async () => {
  await logIn('ops', 'not the right one')
  await page.getByRole('alert').getByText('no user has this name and secret').waitFor()
  await logIn('ops', PASSWORD)
  await page.getByRole('button', { name: 'Log out ops' }).waitFor()
  await seen(WELL)
  await write('billing/7')
  await page.getByRole('heading', { name: 'billing/7' }).waitFor()
  const kept = await page.evaluate(() => JSON.stringify([{ ...sessionStorage }, { ...localStorage }, document.cookie, location.href]))
  expect(kept).not.toContain('horse')
  expect(await page.context().cookies()).toMatchObject([{ httpOnly: true, sameSite: 'Strict' }])
})

it('denies key access to another tab that has only the cookie', async () => {
  const tab = await page.context().newPage()
  await tab.goto(page.url())
  expect(await tab.evaluate(async () => (await fetch('/kv/billing%2F7')).status)).toBe(401)
  await tab.getByLabel('Password or token').waitFor()
  await tab.close()
})

it('opens the key browser at the prefixes of a limited user, who can download files', async () => {
  const file = join(cluster.data, 'shop.token')
  cluster.command(['user', 'add', 'shop', '--read', 'billing/', '--write', 'shop/', '--token', file])
  cluster.command(['files', 'put', '-', 'shop/list.txt'], 'tea')
  const shop = await opened(browser, `${cluster.page('n2')}#/keys`)
  await shop.getByLabel('Username', { exact: true }).fill('shop')
  await shop.getByLabel('Password or token').fill(readFileSync(file, 'utf8').trim())
  await shop.keyboard.press('Enter')
  await shop.getByRole('option', { name: /billing\/7/ }).waitFor()
  expect(await shop.getByRole('alert').count()).toBe(0)

  await shop.getByRole('group', { name: 'Your prefixes' }).getByRole('button', { name: 'shop/' }).click()
  await shop.getByRole('option', { name: /shop\/list.txt/ }).click()
  const [download] = await Promise.all([shop.waitForEvent('download'), shop.getByRole('button', { name: 'Download' }).click()])
  expect([download.suggestedFilename(), readFileSync(await download.path(), 'utf8')]).toEqual(['list.txt', 'tea'])
  await sound(shop)
  await shot(shop, 'login-prefixes')

  await shop.getByLabel('Key prefix').fill('')
  await shop.getByRole('button', { name: 'List', exact: true }).click()
  await shop.getByRole('option', { name: /billing\/7/ }).waitFor()
  expect(shop.complaints).toEqual([])
  await shop.context().close()
})

it('enforces permissions and ends the session when the user is removed', async () => {
  const file = join(cluster.data, 'web.token')
  cluster.command(['user', 'add', 'web', '--write', 'web/', '--token', file])
  await page.getByRole('button', { name: 'Log out ops' }).click()
  await asked()
  await logIn('web', readFileSync(file, 'utf8').trim())
  await page.getByRole('button', { name: 'Log out web' }).waitFor()
  await write('billing/8')
  await seen(/user web may not write 'billing\/8'/)
  expect(await page.getByRole('button', { name: 'Retry request' }).count()).toBe(0)
  await shot(page, 'login-refused')
  await page.getByLabel('Key', { exact: true }).fill('web/8')
  await page.getByRole('button', { name: 'Write' }).click()
  await page.getByRole('heading', { name: 'web/8' }).waitFor()
  cluster.command(['user', 'remove', 'web'])
  await asked()
  expect(page.complaints).toEqual([])
})
