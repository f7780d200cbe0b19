// End-to-end tests of the operator dialogs: they offer and submit only what the node accepts.

import type { Browser } from 'playwright-core'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { ClusterDocument } from '../src/model/documents'
import { launched, opened, PATIENCE_MS, shot, sound, type Watched } from './browser'
import { Cluster } from './cluster'

const PHONE = { width: 360, height: 740 }
const PATIENT = { timeout: PATIENCE_MS }

let browser: Browser
let cluster: Cluster
let page: Watched

beforeAll(async () => void (browser = await launched()))
afterAll(() => browser?.close())
beforeEach(async () => void (page = await opened(browser, cluster.page('n1'))))
afterEach(async () => {
  await page.context().close()
  expect(page.complaints).toEqual([])
})

const ctl = (...words: (string | number)[]) => cluster.command(['ctl', ...words.map(String), '--timeout', '40'])
const snapshot = async () => (await (await fetch(`${cluster.page('n1')}cluster`)).json()) as ClusterDocument
const until = (holds: (now: ClusterDocument) => boolean) => expect.poll(async () => holds(await snapshot()), PATIENT).toBe(true)
const leaderOf = (gid: number, now: ClusterDocument) => now.groups.find((group) => group.gid === gid)?.leader
const shardOf = (gid: number, now: ClusterDocument) => now.shards.find((shard) => shard.owner === gid)!.shard

/** Waits until the configuration has these groups, each with a leader and shards, and no shard is migrating. */
const settled = (...gids: number[]) =>
  until(
    (now) =>
      now.config.groups.join() === gids.join() &&
      now.nodes.every((node) => node.state === 'running') &&
      gids.every((gid) => leaderOf(gid, now) !== null) &&
      now.shards.every((shard) => shard.phase === 'serving'),
  )

const dialog = () => page.getByRole('dialog')
const button = (name: string) => dialog().getByRole('button', { name, exact: true })
const says = (text: string | RegExp) => dialog().getByText(text).waitFor()
const view = (name: string) => page.getByRole('navigation').getByRole('link', { name }).click()

async function choose(menu: string, item: string): Promise<void> {
  await page.getByRole('button', { name: menu, exact: true }).click()
  await page.getByRole('menuitem', { name: item }).click()
}

async function submit(name: string): Promise<void> {
  await button(name).click()
  await dialog().waitFor({ state: 'detached' })
}

async function openMove(shard: number): Promise<void> {
  await view('Shards')
  await page.getByRole('option', { name: new RegExp(`^Shard ${shard},`) }).click()
  await page.getByRole('button', { name: `Move shard ${shard}…` }).click()
}

describe('an operator', () => {
  beforeAll(async () => {
    cluster = await Cluster.founded()
    ctl('growth', 'off')
  })
  afterAll(() => cluster?.removed())
  beforeEach(() => settled(1, 2))

  it('moves a shard, and watches it through its phases', async () => {
    const now = await snapshot()
    const shard = shardOf(1, now)
    // Every shard gets enough data that its copy takes several batches.
    cluster.python('import shardkv\nwith shardkv.connect() as kv:\n    for n in range(160): kv.put(f"weight/{n}", bytes([n]) * 100_000)')
    await view('Shards')
    await page.getByRole('listbox').focus()
    for (let steps = 0; steps < shard; steps++) await page.keyboard.press('ArrowRight')
    await page.keyboard.press('Enter')
    await page.getByRole('button', { name: `Move shard ${shard}…` }).click()
    await says(`Shard ${shard} moves from group 1 to group 2.`)
    await says(`The configuration changes from ${now.config.number} to ${now.config.number + 1}.`)
    await sound(page)
    await shot(page, 'move-dialog')
    // The page samples the cluster, so hold the transfer in each step until the page shows it.
    const holds = (['waiting', 'rows', 'changes'] as const).map((phase) => cluster.holdTransfers(phase))
    await submit(`Move shard ${shard}`)
    for (const step of ['Assigned', 'Copying', 'Catch-up']) {
      await page.locator(`.move[data-step="${step}"]`).getByRole('progressbar', { name: `Shard ${shard}` }).waitFor()
      holds.shift()!()
    }
    await page.getByRole('region', { name: 'Completed migrations' }).getByText(`Shard ${shard}`).waitFor()
    await page.getByRole('option', { name: `Shard ${shard}, group 2`, exact: true }).waitFor()
    await view('Events')
    await page.getByText(/migrated 1 shard \(.*\) from group 1 to group 2 in/).first().waitFor()
  })

  it('transfers the leadership of a group, with the keyboard alone', async () => {
    const focused = () => page.evaluate(() => document.activeElement?.getAttribute('aria-label') ?? document.activeElement?.textContent)
    await page.getByRole('button', { name: 'Actions on Group 1' }).focus()
    await page.keyboard.press('Enter')
    await expect.poll(focused).toBe('Transfer leadership…')
    await page.keyboard.press('Enter')
    const next = await dialog().getByLabel('To node').inputValue()
    await says(new RegExp(`transfer leadership from n\\d to ${next}`))
    await button(`Transfer to ${next}`).click({ trial: true })
    for (let tabs = 0; tabs < 8 && (await focused()) !== `Transfer to ${next}`; tabs++) await page.keyboard.press('Tab')
    await page.keyboard.press('Enter')
    await dialog().waitFor({ state: 'detached' })
    await page.getByText(new RegExp(`${next} leads group 1 in term`)).first().waitFor()
    await expect.poll(focused).toBe('Actions on Group 1')
  })

  it('still sees the chosen node after it has become the leader, and cannot submit', async () => {
    await choose('Actions on Group 2', 'Transfer leadership…')
    const target = await dialog().getByLabel('To node').inputValue()
    await says(new RegExp(`transfer leadership from n\\d to ${target}`))
    ctl('transfer', 2, target)
    await says('Nothing would change')
    expect(await dialog().getByLabel('To node').inputValue()).toBe(target)
    expect(await button(`Transfer to ${target}`).isDisabled()).toBe(true)
  })

  it('sees that another operator has removed the group, and adds it again', async () => {
    await choose('Actions on Group 2', 'Remove from configuration…')
    await says(/shards \(.*\) move from group 2 to group 1/)
    ctl('leave', 2)
    await says('Group 2 is not in the configuration.')
    await expect.poll(() => dialog().locator('option:checked').innerText(), PATIENT).toBe('Group 2 (removed)')
    expect(await button('Remove group 2').isDisabled()).toBe(true)
    await dialog().getByLabel('Group', { exact: true }).selectOption('1')
    await says('Group 1 is the last one')
    expect(await button('Remove group 1').isDisabled()).toBe(true)
    await sound(page)
    await button('Cancel').click()
    await choose('Actions on Group 2', 'Add to configuration…')
    await submit('Add group 2')
    await settled(1, 2)
  })

  it('retypes the number of a new group, allows it one replica, and removes it', async () => {
    await page.setViewportSize(PHONE)
    await choose('Actions', 'Add a group…')
    await dialog().getByLabel('Group', { exact: true }).press('End')
    await page.keyboard.press('Backspace')
    await says('Enter a group number')
    await page.keyboard.type('7')
    for (const node of ['n1', 'n2']) await dialog().getByText(node, { exact: true }).click()
    await says('Group 7 would be under-replicated')
    expect(await dialog().innerText()).not.toMatch(/--|few_copies|shardkv/)
    expect(await button('Add group 7').isDisabled()).toBe(true)
    await dialog().getByText('Allow fewer than 3 replicas').click()
    await says('With only 1 replica')
    await sound(page)
    await shot(page, 'phone-join')
    await submit('Add group 7')
    await settled(1, 2, 7)
    await choose('Actions on Group 7', 'Remove from configuration…')
    await submit('Remove group 7')
  })

  it('is not offered a cordoned node', async () => {
    ctl('cordon', 'n2')
    await until((now) => now.nodes[1]?.placement === 'cordoned')
    await page.reload()
    await choose('Actions', 'Add a group…')
    await dialog().getByRole('checkbox', { name: 'n2 (cordoned)', disabled: true, checked: false }).waitFor({ state: 'attached' })
    ctl('uncordon', 'n2')
  })

  it('cannot give a shard to a group that has lost its quorum, but can take one back', async () => {
    ctl('join', '3=n2,n3', '--few-copies')
    await settled(1, 2, 3)
    await page.reload() // forgets the migrations of the join
    const now = await snapshot()
    const [stuck, healthy] = [shardOf(1, now), shardOf(2, now)]
    await openMove(healthy)
    await dialog().getByLabel('To group').selectOption('3')
    await says(`Shard ${healthy} moves from group 2 to group 3.`)
    const release = cluster.holdTransfers('waiting')
    ctl('move', stuck, 3)
    cluster.kill('n3')
    release()
    await says('Group 3 has no leader, so the shards that move to it would become unavailable')
    expect(await button(`Move shard ${healthy}`).isDisabled()).toBe(true)
    await shot(page, 'move-refused')
    await button('Cancel').click()

    await page.getByRole('option', { name: `Shard ${stuck}, migrating from group 1 to group 3, not served` }).waitFor()
    await page.getByText('Waiting for group 3 to elect a leader.').waitFor()
    await page.setViewportSize(PHONE)
    await sound(page)
    await shot(page, 'phone-unserved')
    await openMove(stuck)
    await dialog().getByLabel('To group').selectOption('1')
    await says('Group 3 has no leader, so the migration cannot finish')
    await submit(`Move shard ${stuck}`)
    await page.getByRole('region', { name: 'Superseded migrations' }).getByText(`Shard ${stuck}`).waitFor()
    await page.getByRole('option', { name: new RegExp(`^Shard ${stuck}, .* to group 1$`) }).waitFor()
    expect(await page.getByRole('region', { name: 'Completed migrations' }).count()).toBe(0)

    await choose('Actions', 'Add a group…')
    await dialog().getByRole('checkbox', { name: 'n3 (not responding)', disabled: true }).waitFor({ state: 'attached' })
    cluster.restart('n3')
    await settled(1, 2, 3)
    ctl('leave', 3)
  })
})

describe('with authentication', () => {
  const PASSWORD = 'correct horse battery'

  beforeAll(async () => {
    cluster = await Cluster.founded(['--nodes', '1', '--replicas', '1', '--groups', '2', '--shards', '16'])
    cluster.command(['user', 'add', 'ops', '--operate', '--password'], `${PASSWORD}\n`)
    cluster.command(['user', 'add', 'reader', '--read', 'shop/', '--password'], `${PASSWORD}\n`)
    cluster.command(['access', 'on', '--yes'])
  })
  afterAll(() => cluster?.removed())

  async function logIn(name: string): Promise<void> {
    await page.getByLabel('Username', { exact: true }).fill(name)
    await page.getByLabel('Password or token').fill(PASSWORD)
    await page.keyboard.press('Enter')
    await page.getByRole('button', { name: `Log out ${name}` }).waitFor()
    await page.getByRole('row', { name: /^Group 1/ }).waitFor()
  }

  async function offeredOnShards(): Promise<string[]> {
    await view('Shards')
    await page.getByRole('radio', { name: 'Load' }).click()
    await page.getByRole('list', { name: 'Color scale' }).waitFor()
    await page.getByRole('option', { name: /^Shard 0,/ }).click()
    await page.getByRole('group', { name: 'Shard 0' }).waitFor()
    return page.locator('button').filter({ hasText: /^(Actions|Move|Size)/ }).allInnerTexts()
  }

  it('offers a reader of one prefix neither actions nor the sizes of shards', async () => {
    await logIn('reader')
    expect(await page.getByRole('button', { name: /^Actions/ }).count()).toBe(0)
    expect(await offeredOnShards()).toEqual([])
  })

  it('offers an operator both', async () => {
    await logIn('ops')
    await page.getByRole('button', { name: 'Actions on Group 1' }).waitFor()
    expect(await offeredOnShards()).toEqual(['Actions', 'Size', 'Move shard 0…'])
  })

  it('tells an operator behind a proxy why there are no actions', async () => {
    await page.context().setExtraHTTPHeaders({ 'x-forwarded-for': '127.0.0.1' })
    await page.reload()
    await logIn('ops')
    await page.getByRole('button', { name: 'Actions', exact: true }).click()
    await page.getByRole('menuitem', { name: /http_actions/, disabled: true }).waitFor()
    await page.keyboard.press('Escape')
    expect(await offeredOnShards()).toEqual(['Actions', 'Size'])
  })
})
