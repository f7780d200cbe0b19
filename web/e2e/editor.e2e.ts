// The panel of the open key saves and deletes exactly what it shows, and shows what is stored.

import type { Browser } from 'playwright-core'
import { afterAll, afterEach, beforeAll, describe, expect, it } from 'vitest'
import { expectDownload, launched, opened, PATIENCE_MS, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

let cluster: Cluster
let browser: Browser
let page: Watched

beforeAll(async () => {
  ;[cluster, browser] = await Promise.all([Cluster.founded(['--groups', '1', '--shards', '4', '--redis']), launched()])
})

afterEach(async () => {
  expect(page.complaints).toEqual([])
  await page.context().close()
})

afterAll(async () => {
  await Promise.all([browser?.close(), cluster?.removed()])
})

const OCTETS = 'application/octet-stream'
const PATIENT = { timeout: PATIENCE_MS }
const REPEAT_MS = 180 // between the clicks of a double click

const url = (route: string, key: string) => `${cluster.page('n2')}${route}/${encodeURIComponent(key)}`

async function put(key: string, value: string | Uint8Array, ttl?: number): Promise<void> {
  const headers = { 'content-type': OCTETS, ...(ttl !== undefined && { 'shardkv-ttl': String(ttl) }) }
  expect((await fetch(url('kv', key), { method: 'PUT', headers, body: value as string })).status).toBe(204)
}

async function stored(key: string): Promise<string | null> {
  const answer = await fetch(url('kv', key), { headers: { accept: OCTETS } })
  return answer.status === 404 ? null : Buffer.from(await answer.arrayBuffer()).toString('latin1')
}

const ttlOf = async (key: string): Promise<number | null> => (await (await fetch(url('ttl', key))).json()).ttl
const remove = (key: string) => fetch(url('kv', key), { method: 'DELETE' })

const editor = () => page.getByLabel(/^Value, as/)
const button = (name: string) => page.getByRole('button', { name, exact: true })
const seen = (text: string | RegExp) => page.getByText(text).first().waitFor()
const shows = (text: string) => expect.poll(() => editor().inputValue(), PATIENT).toBe(text)

async function show(key: string): Promise<void> {
  page = await opened(browser, `${cluster.page('n1')}#/keys/${encodeURIComponent(key)}`)
  await page.getByTestId('ttl').waitFor()
}

async function edit(key: string, value: string | Uint8Array, ttl?: number): Promise<void> {
  await put(key, value, ttl)
  await show(key)
  await button('Save').waitFor()
}

async function begin(key: string, value: string): Promise<void> {
  page = await opened(browser, `${cluster.page('n1')}#/keys`)
  await button('New key…').click()
  await page.getByLabel('Key', { exact: true }).fill(key)
  await editor().fill(value)
}

async function save(): Promise<void> {
  await button('Save').click()
  await seen(/^Saved: version/)
}

/** Holds the page's next write until the returned function is called. */
async function holdWrite(): Promise<() => void> {
  const held = Promise.withResolvers<void>()
  await page.route('**/kv/*', async (route) => {
    if (route.request().method() !== 'GET') await held.promise
    await route.continue()
  })
  return held.resolve
}

/** Presses Enter for longer than a confirmation waits. */
async function hammer(): Promise<void> {
  for (let presses = 0; presses < 8; presses++) await page.keyboard.press('Enter', { delay: REPEAT_MS })
}

describe('an action submits what the screen shows, once', () => {
  it('creates, appends to, saves and deletes a key', async () => {
    await begin('greeting', 'hello')
    await button('Write').dblclick()
    await expect.poll(() => page.getByTestId('version').innerText(), PATIENT).toBe('1')
    await page.getByLabel('Append').fill(' world\\x21')
    await button('Append').dblclick()
    await shows('hello world!')
    await editor().fill('bye')
    await button('Save').focus()
    await hammer()
    await seen('Saved: version 3.')
    expect(await page.evaluate(() => document.activeElement?.textContent)).toBe('Save')
    expect(await (await fetch(url('kv', 'greeting'))).json()).toEqual({ key: 'greeting', value: 'bye', version: 3 })
    await sound(page)
    await shot(page, 'keys-light')

    await button('Delete…').focus()
    await page.keyboard.press('Enter')
    await button('Delete key').focus()
    await hammer()
    expect(await stored('greeting')).toBe('bye')
    await sound(page)
    await button('Delete key').click()
    await seen('Deleted greeting.')
    expect(await stored('greeting')).toBeNull()
  })

  it('does not overwrite the value of another client when Save is repeated', async () => {
    await edit('shared', 'one')
    await editor().fill('mine')
    const release = await holdWrite()
    await button('Save').click()
    await put('shared', 'theirs')
    release()
    await hammer()
    await seen(/^Not applied: the key is no longer at version/)
    expect([await stored('shared'), await editor().inputValue(), await page.getByLabel('Stored, as text').inputValue()]).toEqual(['theirs', 'mine', 'theirs'])
    await sound(page)
    await shot(page, 'keys-conflict')
    await button('Overwrite with your value').click()
    await seen(/^Saved: version/)
    expect([await stored('shared'), await page.getByText('The key has changed').count()]).toEqual(['mine', 0])
  })

  it('does not delete a value that arrived behind the dialog', async () => {
    await edit('doomed', 'one')
    await button('Delete…').click()
    await put('doomed', 'two')
    await shows('two')
    await button('Delete key').click()
    await seen(/^Not applied: the key is no longer at version/)
    expect(await stored('doomed')).toBe('two')
  })

  it('withdraws Retry when the text changes', async () => {
    await edit('retried', 'one')
    await page.route('**/kv/*', (route) => (route.request().method() === 'PUT' ? route.abort() : route.continue()))
    await editor().fill('typo')
    await button('Save').click()
    await button('Retry request').waitFor()
    await page.unroute('**/kv/*')
    await editor().fill('corrected')
    await button('Retry request').waitFor({ state: 'detached' })
    await save()
    expect(await stored('retried')).toBe('corrected')
    await editor().fill('later')
    await page.getByText('Saved: version').waitFor({ state: 'detached' })
  })

  it('does not deny a write whose response was lost when its retry is refused', async () => {
    await edit('lost', 'one')
    await page.route('**/kv/*', async (route) => {
      if (route.request().method() !== 'PUT') return route.continue()
      await put('lost', 'one!') // as if the node had received the request
      await route.abort()
    })
    await page.getByLabel('Append').fill('!')
    await button('Append').click()
    await seen(/^Outcome unknown/)
    await page.unroute('**/kv/*')
    await button('Retry request').click()
    await seen(/^The earlier attempt may have been applied/)
    expect(await stored('lost')).toBe('one!')
  })

  it('keeps showing a saved value that it cannot read back', async () => {
    await edit('unread', 'one')
    await page.route('**/kv/*', (route) => (route.request().method() === 'GET' ? route.abort() : route.continue()))
    await editor().fill('two')
    await save()
    expect(await editor().inputValue()).toBe('two')
  })

  it('writes a field with a unique index, and asks before it breaks a record', async () => {
    cluster.python(`
import shardkv
with shardkv.connect() as kv:
    accounts = kv.view("account/")
    accounts.create_index("email", unique=True)
    accounts.put_many({"ada": {"email": "ada@x"}, "eve": {"email": "eve@x"}})
`)
    await show('account/eve')
    await editor().fill('{"email": "ada@x"}')
    await button('Save').click()
    await seen(/^Not applied: .*account\/ada/)
    await editor().fill('{"email": "new@x",}')
    await button('Save').click()
    await seen('The value is no longer valid JSON')
    await button('Cancel').click()
    await editor().fill('{"email": "new@x"}')
    await save()
    await button('New key…').click()
    await page.getByLabel('Key', { exact: true }).fill('account/bob')
    await editor().fill('{"email": "eve@x"}')
    await button('Write').click()
    await seen('Saved account/bob')
    expect(await stored('account/eve')).toBe('{"email": "new@x"}')
  })

  it('offers no edit of a Redis collection', async () => {
    cluster.python(`
import redis
redis.Redis(port=${Number(new URL(cluster.page('n1')).port) + 1}).rpush("jobs", "a", "b")
`)
    await show('jobs')
    await seen('This key holds a Redis collection')
    expect([await editor().count(), await button('Append').count()]).toEqual([0, 0])
    await button('Delete…').click()
    await button('Delete key').click()
    await seen('Deleted jobs.')
    expect(await stored('jobs')).toBeNull()
  })
})

describe('bytes that the user did not edit', () => {
  it.each([
    ['mixed', 'id,note\r\n1,"two\nlines"\r\n2,x\r\n', '#id,note\r\n1,"two\nlines"\r\n2,x\r\nz\nend'],
    ['CRLF', 'one\r\ntwo\r\n', '#one\r\ntwo\r\nz\r\nend'],
  ])('keep their %s line endings', async (key, before, after) => {
    await edit(key, before)
    await editor().press('Control+Home')
    await page.keyboard.type('#')
    await editor().press('Control+End')
    await page.keyboard.type('z\nend')
    await shot(page, `keys-${key}`)
    await save()
    expect(await stored(key)).toBe(after)
  })

  it('keep the line endings with which they were pasted', async () => {
    await begin('pasted', '')
    await editor().evaluate((area) => {
      const event = new ClipboardEvent('paste', { clipboardData: new DataTransfer(), bubbles: true, cancelable: true })
      event.clipboardData!.setData('text/plain', 'a\r\nb')
      area.dispatchEvent(event)
    })
    await seen('The value has CRLF line endings.')
    await button('Write').click()
    await seen('Saved pasted')
    expect(await stored('pasted')).toBe('a\r\nb')
  })

  it('are kept in the largest binary value, with its TTL', async () => {
    const value = Uint8Array.from({ length: 1024 * 1024 }, (_, at) => at % 251)
    await edit('large', value, 3600)
    await seen('00 01 02 03')
    await button('Edit as base64').click()
    await editor().press('Control+Home')
    await page.keyboard.press('Delete')
    await page.keyboard.type('B')
    await save()
    value[0] = 4
    expect((await stored('large')) === Buffer.from(value).toString('latin1')).toBe(true)
    expect(await ttlOf('large')).toBeGreaterThan(3400)
  })
})

describe('unsaved text', () => {
  it('is dropped only after a question', async () => {
    await put('second', 'two')
    await edit('first', 'one')
    await editor().fill('edited')
    const question = page.getByRole('alertdialog')
    for (const leave of [
      page.getByRole('option', { name: /second/ }),
      button('New key…'),
      button('Revert'),
      page.getByRole('navigation').getByRole('link', { name: 'Events' }),
    ]) {
      await leave.click()
      await button('Keep editing').click()
      await question.waitFor({ state: 'detached' })
      expect([await editor().inputValue(), page.url()]).toEqual(['edited', expect.stringContaining('first')])
    }
    await page.getByRole('option', { name: /second/ }).click()
    await sound(page)
    await button('Discard changes').click()
    await shows('two')
  })

  it.each(['Save', 'Append'])('survives if it is typed during %s', async (action) => {
    await edit('typed', 'one')
    await (action === 'Save' ? editor().fill('one!') : page.getByLabel('Append').fill('!'))
    const release = await holdWrite()
    await button(action).click()
    await editor().fill('meanwhile')
    release()
    await expect.poll(() => stored('typed'), PATIENT).toBe('one!')
    await page.getByText('Working…').waitFor({ state: 'detached' })
    expect(await editor().inputValue()).toBe('meanwhile')
    await button(action === 'Save' ? 'Save' : 'Overwrite with your value').click()
    await expect.poll(() => stored('typed'), PATIENT).toBe('meanwhile')
  })

  it('survives in Append when the key is deleted', async () => {
    await edit('vanishing', 'one')
    await page.getByLabel('Append').fill('more')
    await remove('vanishing')
    await seen('The key no longer holds a value')
    expect([await page.getByLabel('Append').inputValue(), await button('Append').isDisabled()]).toEqual(['more', true])
  })

  it('cannot be typed into a new key that is being written', async () => {
    await begin('held', 'one')
    const release = await holdWrite()
    await page.getByLabel('Key', { exact: true }).press('Enter')
    await seen('Working…')
    expect([await editor().isDisabled(), await page.evaluate(() => document.activeElement?.textContent)]).toEqual([true, 'Write'])
    release()
    await seen('Saved held')
  })

  it('survives the expiry of its key, which is recreated only with a TTL that the user chose', async () => {
    await edit('session', 'one', 3600)
    await editor().fill('rescued')
    await page.getByText(/^Only if the key is still at version/).click()
    cluster.command(['expire', 'session', '1ms'])
    await seen('The key has expired or was deleted')
    expect([await button('Save').count(), await button('Recreate with your value').isDisabled()]).toEqual([0, true])
    await sound(page)
    await shot(page, 'keys-expired')
    await page.route('**/kv/*', (route) => (route.request().method() === 'PUT' ? route.abort() : route.continue()))
    await page.getByLabel('TTL', { exact: true }).fill('3s')
    await button('Recreate with your value').click()
    await button('Retry request').waitFor()
    await page.unroute('**/kv/*')
    await page.getByLabel('TTL', { exact: true }).fill('30m')
    await button('Retry request').waitFor({ state: 'detached' })
    await button('Recreate with your value').click()
    await seen(/^Saved: version/)
    expect([await stored('session'), await page.getByText('The key does not exist').count()]).toEqual(['rescued', 0])
    expect(await ttlOf('session')).toBeGreaterThan(1600)
  })
})

describe('the open key', () => {
  it('follows its value, its TTL and its deletion without a watch', async () => {
    await put('live', 'one')
    page = await opened(browser, cluster.page('n1'))
    await page.route('**/watch*', (route) => route.abort())
    await page.goto(`${cluster.page('n1')}#/keys/live`)
    await shows('one')
    await put('live', 'two')
    cluster.command(['expire', 'live', '10m'])
    await shows('two')
    await expect.poll(() => page.getByTestId('ttl').innerText(), PATIENT).toMatch(/^(9|10) min/)
    await remove('live')
    await seen('The key does not exist.')
    expect([await editor().count(), await button('Append').count()]).toEqual([0, 0])
  })

  it('is marked as old while its node is down', async () => {
    await edit('stale', 'one')
    cluster.signal('n1', 'SIGSTOP')
    try {
      await page.getByRole('region', { name: 'stale' }).getByText(/^Not updated since/).waitFor()
    } finally {
      cluster.signal('n1', 'SIGCONT')
    }
    await page.getByText(/^Not updated since/).first().waitFor({ state: 'detached' })
  })
})

describe('a TTL', () => {
  it('is kept through a save, an append and an overwrite, and is changed without a new version', async () => {
    await begin('lease', 'one')
    await page.getByLabel('TTL', { exact: true }).fill('soon')
    await seen(/Enter the TTL in seconds or with a unit/)
    await page.getByLabel('TTL', { exact: true }).fill('1h')
    await shot(page, 'keys-new')
    await button('Write').click()
    await expect.poll(() => page.getByTestId('ttl').innerText(), PATIENT).toMatch(/^(59 min|1 h)/)
    await editor().fill('two')
    await save()
    await page.getByLabel('Append').fill('!')
    await button('Append').click()
    await shows('two!')
    await button('New key…').click()
    await page.getByLabel('Key', { exact: true }).fill('lease')
    await editor().fill('three')
    await button('Write').click()
    await seen('Not applied: the key already exists.')
    await page.getByText('Only if the key does not exist').click()
    await button('Write').click()
    await page.getByRole('heading', { name: 'lease' }).waitFor()
    expect([await stored('lease'), await ttlOf('lease')]).toEqual(['three', expect.toSatisfy((ttl) => ttl > 3400)])

    const version = await page.getByTestId('version').innerText()
    await page.getByLabel('New TTL').fill('10m')
    await button('Set TTL').click()
    await seen('TTL set.')
    expect(await ttlOf('lease')).toBeLessThanOrEqual(601)
    await button('Remove TTL').click()
    await seen('TTL removed.')
    expect([await ttlOf('lease'), await page.getByTestId('ttl').innerText(), await page.getByTestId('version').innerText()]).toEqual([null, 'none', version])
  })
})

describe('a file', () => {
  const content = Buffer.alloc(1_500_000, 'report ')
  const upload = async (key: string) => expect((await fetch(url('files', key), { method: 'PUT', body: content })).status).toBe(200)

  it('shows its TTL, and is downloaded and deleted', async () => {
    await upload('reports/may.txt')
    cluster.command(['expire', 'reports/may.txt', '1h'])
    await show('reports/may.txt')
    expect([await page.getByTestId('size').innerText(), await page.getByTestId('ttl').innerText()]).toEqual(['1.4 MiB', expect.stringMatching(/^(59 min|1 h)/)])
    await expectDownload(page, () => button('Download').click(), 'may.txt', content.toString())
    await sound(page)
    await shot(page, 'keys-file')
    await button('Delete…').click()
    await button('Delete key').click()
    await seen('Deleted reports/may.txt.')
    expect((await fetch(url('files', 'reports/may.txt'))).status).toBe(404)
  })

  it('says so if it is gone before the download', async () => {
    await upload('reports/june.txt')
    await show('reports/june.txt')
    await page.route('**/kv/*', () => undefined) // the panel does not learn of the delete
    await remove('reports/june.txt')
    await button('Download').click()
    await seen('Download failed: the file has expired or was deleted.')
    await button('Dismiss').click()
    await page.getByText('Download failed').waitFor({ state: 'detached' })
  })
})
