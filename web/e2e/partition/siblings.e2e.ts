// A firewall cuts one node off, both sides accept a write, and the user resolves the siblings.
//
// `npm run e2e:partition` runs this as root, in a network namespace of its own.

import { execFileSync } from 'node:child_process'
import { networkInterfaces } from 'node:os'
import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { launched, opened, PATIENCE_MS, shot, sound, type Watched } from '../browser'
import { Cluster, type NodeName } from '../cluster'

const ISOLATED_GID = 4242 // tells n1's sockets from those of the other processes
const KEYS = ['cart/7', 'cart/8']
const PATIENT = { timeout: 2 * PATIENCE_MS }

let cluster: Cluster
let browser: Browser
let page: Watched

const nft = (script: string) => execFileSync('nft', ['-f', '-'], { input: script })
const button = (name: string) => page.getByRole('button', { name, exact: true })
const seen = (text: string | RegExp) => page.getByText(text).first().waitFor()
const read = async (path: string) => (await fetch(cluster.page('n2') + path)).json()

async function write(node: NodeName, path: string, body: string): Promise<number> {
  return (await fetch(`${cluster.page(node)}kv/${path}`, { method: 'PUT', headers: { 'content-type': 'application/octet-stream' }, body })).status
}

/** Drops all packets between n1 and the other nodes. Browsers still reach every node. */
function isolate(): void {
  const http = Number(new URL(cluster.page('n1')).port)
  nft(`table ip partition { chain out { type filter hook output priority 0
    meta skgid ${ISOLATED_GID} tcp dport ${http + 8}-${http + 27} drop
    meta skgid != ${ISOLATED_GID} tcp dport { ${http - 2}-${http - 1}, ${http + 1}-${http + 7} } drop
  }; }`)
}

beforeAll(async () => {
  expect(Object.keys(networkInterfaces()), 'run this with `npm run e2e:partition`').toEqual(['lo'])
  ;[cluster, browser] = await Promise.all([Cluster.founded(), launched()])
  page = await opened(browser, cluster.page('n2'))
  cluster.kill('n1')
  await seen(/n1 is not responding/)
  process.setgid!(ISOLATED_GID)
  cluster.restart('n1')
  process.setgid!(0)
  await seen('3 nodes and 2 groups are healthy')
}, 120_000)

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

it('shows hinted writes during a partition, and finds their siblings after it', { timeout: 180_000 }, async () => {
  await page.goto(cluster.page('n1'))
  isolate()
  await seen(/group 1 has no leader/)
  for (const key of KEYS) {
    expect(await write('n1', `${key}?consistency=one`, 'tea')).toBe(202)
    await expect.poll(() => write('n2', key, 'milk'), PATIENT).toBe(204)
  }
  await seen('hinted writes for 2 keys')
  await shot(page, 'partition')
  nft('delete table ip partition')
  await expect.poll(async () => (await read('copies')).count, PATIENT).toBe(KEYS.length)
  await seen('3 nodes and 2 groups are healthy')

  await page.getByRole('navigation').getByRole('link', { name: 'Keys' }).click()
  await button('Find keys with siblings').click()
  await seen(/^2 keys with siblings/)
})

it('merges siblings, keeps the TTL, and asks before it drops the merged text', async () => {
  cluster.command(['expire', 'cart/7', '1h'])
  await button('cart/7').click()
  await button('Use sibling 1').click()
  const merged = page.getByRole('region', { name: '1 sibling' }).getByLabel('Value, as text')
  expect(await merged.inputValue()).toBe('tea')
  await merged.fill('tea, milk')
  await button('cart/8').click()
  await button('Keep editing').click()
  cluster.command(['put', 'cart/7', 'milk, eggs', '--ttl', '1h'])
  await seen('have changed since you began this merge')
  await shot(page, 'siblings')
  await sound(page)

  await button('Merge…').click()
  await button('Merge').click()
  await seen('Merged 1 sibling of cart/7.')
  await seen(/^1 key with siblings/)
  expect(await page.getByLabel('Value, as text').inputValue()).toBe('tea, milk')
  expect(await read('copies/cart/7')).toMatchObject({ own: { value: 'tea, milk' }, copies: [] })
  expect((await read('ttl/cart/7')).ttl).toBeGreaterThan(3000)
})

it('discards siblings only after a question, and keeps an unsaved edit of the key', async () => {
  await button('cart/8').click()
  const editor = page.getByRole('region', { name: 'cart/8' }).getByLabel('Value, as text')
  await editor.fill('unsaved')
  await button('Discard siblings…').dblclick()
  await seen('Discard 1 sibling?')
  expect((await read('copies/cart/8')).copies).toHaveLength(1)
  await button('Discard siblings').click()
  await seen('Discarded 1 sibling of cart/8.')
  expect(await read('copies/cart/8')).toMatchObject({ own: { value: 'milk' }, copies: [] })
  expect([await editor.inputValue(), page.complaints]).toEqual(['unsaved', []])
})
