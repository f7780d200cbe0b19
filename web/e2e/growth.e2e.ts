// End-to-end tests of the web UI while a fourth node joins a cluster that has data.

import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { launched, opened, PATIENCE_MS, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

const KEYS = 400
const VALUE_BYTES = 100_000
const OCTETS = { 'content-type': 'application/octet-stream' }

let cluster: Cluster
let browser: Browser
let page: Watched
let phone: Watched

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(['--shards', '64']), launched()])
  for (let key = 0; key < KEYS; key++) {
    const body = Buffer.concat([0, 1].map(() => crypto.getRandomValues(new Uint8Array(VALUE_BYTES / 2))))
    expect((await fetch(`${cluster.page('n1')}kv/k${key}`, { method: 'PUT', headers: OCTETS, body })).status).toBe(204)
  }
  page = await opened(browser, cluster.page('n1'))
  phone = await opened(browser, cluster.page('n2'), { viewport: { width: 360, height: 740 }, hasTouch: true, isMobile: true })
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

const status = () => page.getByRole('status', { name: 'Rebalancing' })
const shares = async () => (await page.locator('.nodes .share').allInnerTexts()).map((text) => text.replace(/\s+/g, ' '))
const shots = (name: string) => Promise.all([shot(page, `join-${name}`), shot(phone, `phone-join-${name}`)])

describe('while a node joins', () => {
  it('shows the share, size and disk usage of every node', async () => {
    await expect.poll(shares, { timeout: PATIENCE_MS }).toEqual(Array(3).fill('64 1.00×'))
    await page.getByRole('row', { name: /^n2 .* [\d.]+ (Ki|Mi)?B \d+%/ }).waitFor()
    await shots('before')
  })

  it('announces rebalancing', async () => {
    cluster.join('n4')
    await status().getByText(/create group 2/).waitFor()
    expect(await shares()).toEqual([...Array(3).fill('64 1.33×'), '0 0.00×'])
    expect(await page.getByText('self-healing').count()).toBe(0)
    await shots('announced')
    await Promise.all([sound(page), sound(phone)])
  })

  it('shows how far the migration is', async () => {
    // Client requests slow the migration down, so that the page shows several of its stages.
    let busy = true
    const clients = [0, 1].map(async (client) => {
      for (let round = 0; busy; round++) {
        const url = `${cluster.page('n1')}kv/busy${client}/${round % 100}`
        await (await fetch(url, round % 3 === 0 ? { method: 'PUT', headers: OCTETS, body: 'x' } : {})).arrayBuffer()
        await new Promise((done) => setTimeout(done, 10))
      }
    })
    try {
      // Check on every frame, because the migration may take only a second or two.
      await page.waitForFunction(() => /\d+ of 48 shards migrated/.test(document.body.innerText))
      await shots('migrating')
    } finally {
      busy = false
      await Promise.all(clients)
    }
  })

  it('ends with equal shares, and with events that tell what happened', async () => {
    await expect.poll(shares, { timeout: 80_000 }).toEqual(Array(4).fill('48 1.00×'))
    await page.getByText(/configuration 2 migrated 48 shards/).first().waitFor()
    await shots('after')
    await page.getByRole('navigation').getByRole('link', { name: 'Events' }).click()
    await page.getByRole('heading', { name: 'Events', level: 1 }).waitFor({ state: 'attached' })
    const texts = (await page.locator('.event-text').allInnerTexts()).reverse()
    expect(texts.filter((text) => /n4 has joined|create group|shards? /.test(text))).toEqual([
      'n4 has joined the cluster',
      expect.stringMatching(/^create group 2 .* share/),
      expect.stringMatching(/^configuration 2 migrated 48 shards \(\d+\.\d MiB\) from group 1 to groups 2, 3, 4 in /),
    ])
    await shot(page, 'join-events')
    await Promise.all([sound(page), sound(phone)])
    expect([...page.complaints, ...phone.complaints]).toEqual([])
  })
})
