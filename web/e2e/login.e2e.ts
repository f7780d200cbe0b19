// A cluster with TLS and users: logins, permissions, and what a tab shows when a session ends.

import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Browser, Page } from 'playwright-core'
import { afterAll, afterEach, beforeAll, beforeEach, expect, it } from 'vitest'
import { expectDownload, launched, opened, openedTab, PATIENCE_MS, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

const PASSWORD = 'correct horse battery'
const LONG_NAME = 'billing-reconciliation-service-production'
const PATIENT = { timeout: PATIENCE_MS }

let cluster: Cluster
let browser: Browser
let page: Watched

const tokenFile = (name: string) => join(cluster.data, `${name}.token`)
const addUser = (name: string, ...permissions: string[]) => cluster.command(['user', 'add', name, ...permissions, '--token', tokenFile(name)])

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.secured(), launched()])
  cluster.command(['user', 'add', 'ops', '--operate', '--password'], `${PASSWORD}\n`)
  addUser('shop', '--read', 'billing/', '--write', 'shop/')
  cluster.command(['put', 'billing/7', 'paid'])
  cluster.command(['put', 'private', 'only for ops'])
})

beforeEach(async () => {
  page = await opened(browser, cluster.page('n1'), { ignoreHTTPSErrors: true }) // the browser does not know the CA
})

afterEach(async () => {
  expect(page.complaints).toEqual([])
  await page.context().close()
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

const seen = (text: string | RegExp, on: Page = page) => on.getByText(text).first().waitFor()
const button = (name: string, on: Page = page) => on.getByRole('button', { name, exact: true })
const editor = (on: Page = page) => on.getByLabel(/^Value, as/)
const newTab = () => openedTab(page.context(), page.url())

async function submit(name: string, secret: string, on: Page = page): Promise<void> {
  await on.getByLabel('Username', { exact: true }).fill(name)
  await on.getByLabel('Password or token').fill(secret)
  await on.getByLabel('Password or token').press('Enter')
}

async function logIn(name: string, on: Page = page): Promise<void> {
  await submit(name, name === 'ops' ? PASSWORD : readFileSync(tokenFile(name), 'utf8').trim(), on)
  await button(`Log out ${name}`, on).waitFor()
}

async function openKey(key: string): Promise<void> {
  await page.getByRole('navigation', { name: 'Views' }).getByRole('link', { name: 'Keys' }).click()
  await page.getByRole('option', { name: new RegExp(key) }).click()
  await editor().waitFor()
}

it('accepts only the correct password and does not store it', async () => {
  await seen('This cluster requires authentication.')
  expect(await page.getByLabel('Username').evaluate((field) => field === document.activeElement)).toBe(true)
  await submit('ops', 'not the right one')
  await page.getByRole('alert').getByText('no user has this name and secret').waitFor()
  await sound(page)
  await shot(page, 'login')
  await logIn('ops')
  await seen('3 nodes and 2 groups are healthy')
  await shot(page, 'login-overview')
  const kept = await page.evaluate(() => JSON.stringify([{ ...sessionStorage }, { ...localStorage }, document.cookie, location.href]))
  expect(kept).not.toContain('horse')
  expect(await page.context().cookies()).toMatchObject([{ httpOnly: true, sameSite: 'Strict', secure: true }])
})

it('denies key access to a request that has only the cookie, and keeps the secret from other ports', async () => {
  await logIn('ops')
  expect(await page.evaluate(async () => (await fetch('/kv/private')).status)).toBe(401)
  await page.goto(cluster.page('n2'))
  await seen('This cluster requires authentication.')
  expect(await page.evaluate(() => localStorage.getItem('shardkv.page'))).toBeNull()
})

it('shares one login and one logout among tabs', async () => {
  const early = await newTab()
  await seen('This cluster requires authentication.', early)
  await logIn('ops')
  await openKey('private')
  const late = await newTab()
  await editor(late).waitFor()
  await seen('3 nodes and 2 groups are healthy', early)

  await button('Log out ops', early).click()
  for (const tab of [page, early, late]) {
    await seen('You have logged out.', tab)
    expect(await tab.content()).not.toMatch(/only for ops|private|healthy|Log out/)
  }
})

it('keeps an edit when the session ends, and shows it only to the same user', async () => {
  cluster.command(['put', 'draft', 'old'])
  await logIn('ops')
  await openKey('draft')
  await editor().fill('rescued')
  await page.context().clearCookies()
  await seen('Your session has ended.')
  await seen('Log in as ops to continue editing.')
  expect([await editor().isVisible(), await button('Log out ops').count()]).toEqual([false, 0])
  await sound(page)
  await shot(page, 'login-ended')

  await logIn('shop')
  await button('Continue as shop').waitFor()
  expect(await editor().isVisible()).toBe(false)

  await logIn('ops')
  expect(await editor().inputValue()).toBe('rescued')
  await button('Save').click()
  await seen(/^Saved/)
  expect(cluster.command(['get', 'draft']).trim()).toBe('rescued')
})

it('asks before a logout drops an edit, and leaves nothing for the next user', async () => {
  await logIn('ops')
  await openKey('private')
  await editor().fill('unsaved')
  await button('Log out ops').click()
  await button('Keep editing').click()
  expect(await editor().inputValue()).toBe('unsaved')
  await button('Log out ops').click()
  await button('Discard changes').click()
  await logIn('shop')
  await page.getByRole('navigation', { name: 'Views' }).getByRole('link', { name: 'Keys' }).click()
  await page.getByRole('option', { name: /billing\/7/ }).waitFor()
  expect((await page.content()) + page.url()).not.toContain('private')
})

it('forgets the secret and says so when a logout fails', async () => {
  await logIn('ops')
  await page.route('**/logout', (route) => route.abort())
  await button('Log out ops').click()
  await seen('The node did not confirm the logout.')
  expect(await page.evaluate(() => localStorage.getItem('shardkv.page'))).toBeNull()
  await sound(page)
  await shot(page, 'login-unconfirmed')
  await page.unroute('**/logout')
  await button('Log out again').click()
  await expect.poll(() => page.context().cookies(), PATIENT).toEqual([])
  await page.getByRole('alert').waitFor({ state: 'detached' })
})

it('opens the key browser at the prefixes of a limited user, who can download files', async () => {
  cluster.command(['files', 'put', '-', 'shop/list.txt'], 'tea')
  await page.goto(`${cluster.page('n2')}#/keys`)
  await logIn('shop')
  await page.getByRole('option', { name: /billing\/7/ }).waitFor()
  expect(await page.getByRole('alert').count()).toBe(0)

  await page.getByRole('group', { name: 'Your prefixes' }).getByText('shop/').click()
  await page.getByRole('option', { name: /shop\/list.txt/ }).click()
  await expectDownload(page, () => button('Download').click(), 'list.txt', 'tea')
  await sound(page)
  await shot(page, 'login-prefixes')

  await page.getByLabel('Key prefix').fill('')
  await button('List').click()
  await page.getByRole('option', { name: /billing\/7/ }).waitFor()
})

it('fits a long name on a phone, and ends the session when the user is removed', async () => {
  addUser(LONG_NAME, '--operate')
  await page.setViewportSize({ width: 360, height: 740 })
  await logIn(LONG_NAME)
  await seen('3 nodes and 2 groups are healthy')
  await sound(page)
  await shot(page, 'login-phone')
  cluster.command(['user', 'remove', LONG_NAME])
  await seen('Your session has ended.')
  expect(await page.getByRole('table').count()).toBe(0)
})

it('keeps an edit across a restart of the node, and hides an open dialog behind the form', async () => {
  await page.goto(cluster.page('n3'))
  await logIn('ops')
  await openKey('private')
  await editor().fill('unsaved')
  await button('Delete…').click()
  await page.getByRole('alertdialog').waitFor()
  cluster.kill('n3')
  await seen('has been unreachable')
  cluster.restart('n3')
  await seen('Your session has ended.')
  expect(await page.locator('body').innerText()).not.toContain('private')
  await logIn('ops')
  await button('Cancel').click()
  expect(await editor().inputValue()).toBe('unsaved')
})
