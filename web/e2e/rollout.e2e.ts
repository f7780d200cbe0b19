// The staged rollout of authentication from docs/security.md, as a page that stays open experiences it.

import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { launched, opened } from './browser'
import { Cluster } from './cluster'

const PASSWORD = 'correct horse battery'

let cluster: Cluster
let browser: Browser

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

it('offers a login while keys are still open, and requires one afterward', async () => {
  cluster.command(['put', 'note', 'old'])
  const page = await opened(browser, `${cluster.page('n1')}#/keys`)
  const button = (name: string) => page.getByRole('button', { name, exact: true })
  const editor = page.getByLabel(/^Value, as/)
  await page.getByRole('option', { name: /note/ }).click()
  await editor.fill('typed before the login')
  expect(await button('Log in').count()).toBe(0)

  cluster.command(['user', 'add', 'ops', '--operate', '--password', '--keep-keys'], `${PASSWORD}\n`)
  await button('Log in').click()
  await button('Continue without logging in').click()
  await button('Log in').click()
  await page.getByLabel('Username').fill('ops')
  await page.getByLabel('Password or token').fill(PASSWORD)
  await page.keyboard.press('Enter')
  await editor.waitFor()
  expect(await editor.inputValue()).toBe('typed before the login')

  await button('Log out ops').click()
  await button('Discard changes').click()
  await page.getByRole('heading', { name: 'Nodes' }).waitFor()
  cluster.command(['access', 'on', '--yes'])
  await page.getByText('This cluster requires authentication.').waitFor()
  expect([await page.getByRole('table').count(), page.complaints]).toEqual([0, []])
})
