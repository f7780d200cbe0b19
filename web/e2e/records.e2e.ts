// End-to-end test of the table of records in the Keys view.

import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { launched, opened, shot, sound } from './browser'
import { Cluster } from './cluster'

const FILL = `
import shardkv
with shardkv.connect() as kv:
    users = kv.view("user/")
    users.put_many({
        f"{n:02}": {"name": f"User {n}", "tier": "gold" if n % 10 else "free", "id": 2**63 + n, "address": {"city": "Oslo"}}
        for n in range(60)
    })
    users["00"] = {"name": "<img src=x onerror=alert(1)>", "tier": "free", "id": 2**63, "note": "long " * 99, "address": None}
    users.create_index("tier", "id")
`

let cluster: Cluster
let browser: Browser

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
  cluster.python(FILL)
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

it('finds records, keeps the query in the address, and opens a row', async () => {
  const page = await opened(browser, `${cluster.page('n1')}#/keys`)
  const table = page.getByRole('region', { name: 'Matching records' })
  const find = async (label: string, text: string) => {
    await page.getByLabel(label, { exact: true }).fill(text)
    await page.keyboard.press('Enter')
  }
  await page.getByLabel('Key prefix').fill('user/')
  await page.getByRole('button', { name: 'Show as records' }).click()
  await table.getByRole('cell', { name: '<img src=x onerror=alert(1)>' }).waitFor()
  await shot(page, 'records')
  await sound(page)
  await page.getByRole('button', { name: 'Next' }).click()
  await page.reload()
  await page.getByText('Page 2, 10 records').waitFor()

  await page.getByLabel('Condition').fill('tier=free')
  await page.getByRole('button', { name: 'Count' }).click()
  await page.getByText('6 records in total').waitFor()
  await page.getByText('Page 1, 6 records').waitFor()

  await find('Condition', 'name=User 1')
  await page.getByRole('alert').filter({ hasText: '(tier, id)' }).waitFor()
  await page.getByLabel('Condition', { exact: true }).fill('tier=free')
  await page.getByRole('button', { name: 'Add condition' }).click()
  await page.getByLabel('Condition 2').fill('id__lte=9223372036854775828')
  await page.getByLabel('Order').fill('-id')
  await find('Columns', 'id,name,teir')
  await page.getByRole('alert').filter({ hasText: 'teir' }).waitFor()
  expect(await page.locator(':focus').inputValue()).toBe('id,name,teir')
  await page.getByRole('button', { name: 'Count' }).click()
  await page.getByText('3 records in total').waitFor()

  await table.getByRole('cell', { name: '9223372036854775818' }).click()
  await page.reload()
  await page.getByRole('heading', { name: 'user/10' }).waitFor()
  await page.getByText('Page 1, 3 records').waitFor()
  expect(await table.getByRole('link').allInnerTexts()).toEqual(['user/20', 'user/10', 'user/00'])
  cluster.command(['delete', 'user/20'])
  await page.getByText('Page 1, 2 records').waitFor()
  await shot(page, 'records-open')
  await sound(page)

  await page.goBack()
  await page.setViewportSize({ width: 360, height: 740 })
  await page.emulateMedia({ colorScheme: 'dark' })
  await shot(page, 'records-phone')
  await sound(page)
  await page.getByRole('link', { name: 'List keys' }).click()
  await page.getByRole('listbox', { name: 'Matching keys' }).waitFor()
  expect(page.complaints).toEqual([])
})
