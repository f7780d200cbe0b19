// End-to-end test of deleting a prefix in the key browser.

import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { launched, opened, shot, sound } from './browser'
import { Cluster } from './cluster'

let cluster: Cluster
let browser: Browser

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

it('deletes a prefix after a confirmation that shows the count', async () => {
  const base = cluster.page('n1')
  for (const key of ['old/1', 'old/2', 'old/3', 'other']) {
    await fetch(`${base}kv/${key}`, { method: 'PUT', headers: { 'content-type': 'application/octet-stream' }, body: 'v' })
  }
  const page = await opened(browser, base)
  await page.getByRole('navigation').getByRole('link', { name: 'Keys' }).click()
  const dialog = page.getByRole('alertdialog')

  await page.getByRole('button', { name: 'Delete all matching…' }).click()
  expect(await dialog.getByRole('button', { name: 'Delete 4 keys' }).isDisabled()).toBe(true)
  await dialog.getByLabel('Type "delete all keys" to confirm').fill('delete all keys')
  expect(await dialog.getByRole('button', { name: 'Delete 4 keys' }).isDisabled()).toBe(false)
  await dialog.getByRole('button', { name: 'Cancel' }).click()

  await page.getByLabel('Key prefix').fill('old/')
  await page.getByRole('button', { name: 'List', exact: true }).click()
  await page.getByRole('button', { name: 'Delete all matching…' }).click()
  await dialog.getByRole('heading', { name: 'Delete 3 keys?' }).waitFor()
  await shot(page, 'delete-prefix')
  await sound(page)
  await dialog.getByRole('button', { name: 'Delete 3 keys' }).click()
  await dialog.getByText('Deleted 3 keys.').waitFor()
  await dialog.getByRole('button', { name: 'Close' }).click()
  await page.getByText('No matching keys').waitFor()

  expect(await (await fetch(`${base}kv`)).json()).toMatchObject({ keys: [{ key: 'other' }] })
  expect(page.complaints).toEqual([])
}, 120_000)
