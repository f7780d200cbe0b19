// End-to-end tests that the Keys and Usage views offer a limited user only what the node accepts.

import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { launched, opened, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

let cluster: Cluster
let browser: Browser

const tokenFile = (name: string) => join(cluster.data, `${name}.token`)

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
  cluster.python(`import shardkv\nwith shardkv.connect() as kv:\n    kv.put_many(dict.fromkeys(["billing/1", "shop/1", "shop/2"], "v"))`)
  cluster.command(['user', 'add', 'ops', '--operate', '--password'], 'correct horse battery\n')
  cluster.command(['user', 'add', 'reader', '--read', 'billing/', '--read', 'shop/', '--token', tokenFile('reader')])
  cluster.command(['user', 'add', 'shop', '--read', 'billing/', '--write', 'shop/', '--token', tokenFile('shop')])
  cluster.command(['access', 'on', '--yes'])
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

async function loggedIn(name: string, fragment: string): Promise<Watched> {
  const page = await opened(browser, cluster.page('n1') + fragment)
  await page.getByLabel('Username', { exact: true }).fill(name)
  await page.getByLabel('Password or token').fill(readFileSync(tokenFile(name), 'utf8').trim())
  await page.keyboard.press('Enter')
  return page
}

it('offers a read-only user no write, and each permitted prefix in Usage', async () => {
  const page = await loggedIn('reader', '#/keys')
  await page.getByRole('option', { name: /billing\/1/ }).waitFor()
  expect(await page.getByRole('button', { name: /New key|Delete/ }).count()).toBe(0)
  await page.getByRole('navigation').getByRole('link', { name: 'Usage' }).click()
  const largest = page.getByRole('table', { name: 'Largest keys' })
  await largest.getByText('billing/1').waitFor()
  await page.getByRole('group', { name: 'Your prefixes' }).getByRole('button', { name: 'shop/' }).click()
  await largest.getByText('shop/1').waitFor()
  expect(await page.getByRole('button', { name: 'Up one level' }).count()).toBe(0)
  await shot(page, 'usage-prefixes')
  await sound(page)
  expect(page.complaints).toEqual([])
  await page.context().close()
})

it('lets a user delete a range only under a writable prefix', async () => {
  const page = await loggedIn('shop', '#/keys?prefix=billing/&start=a')
  await page.getByText('Page 1, 1 key').waitFor()
  const remove = page.getByRole('button', { name: 'Delete all matching…' })
  expect(await remove.count()).toBe(0)
  await page.getByLabel('Key prefix').fill('shop/')
  await page.getByLabel('Start (inclusive)').fill('shop/2')
  await remove.click()
  await page.getByRole('button', { name: 'Delete 1 key' }).click()
  await page.getByText('Deleted 1 key.').waitFor()
  await page.context().close()
})
