// End-to-end tests of the run viewer, using the pages that failed lab runs write.

import { spawnSync } from 'node:child_process'
import { mkdtempSync, readdirSync, rmSync, statSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import type { Browser } from 'playwright-core'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { launched, opened, shot, sound, type Watched } from './browser'

const ROOT = resolve(import.meta.dirname, '../..')
const PYTHON = process.env.PYTHON ?? join(ROOT, '.venv/bin/python')
const PAGE_BYTES_MAX = 600_000
const READY_MS_MAX = 5_000 // for a page with thousands of messages on a busy machine

let browser: Browser
const place = mkdtempSync(join(tmpdir(), 'labs-pages-'))

/** Runs a lab test that must fail on the given implementation, and returns the URL of its page. */
function failed(part: string, name: string, implementation: string): string {
  const run = ['-m', 'labs', 'run', part, name, '--edition', '2024', '--impl', join(ROOT, 'docs/examples', implementation)]
  const ended = spawnSync(PYTHON, run, { cwd: place, env: { ...process.env, PYTHONPATH: ROOT }, encoding: 'utf8' })
  expect(ended.status, ended.stdout + ended.stderr).toBe(1)
  const [, path] = /^ +page: (.+)$/m.exec(ended.stdout)!
  expect(statSync(join(place, path!)).size).toBeLessThan(PAGE_BYTES_MAX)
  return `file://${join(place, path!)}`
}

beforeAll(async () => {
  browser = await launched()
})
afterAll(async () => {
  await browser?.close()
  rmSync(place, { recursive: true })
})

const now = async (page: Watched): Promise<string> => (await page.textContent('.now'))!

test('shows the failure first and steps through events with the arrow keys', async () => {
  const page = await opened(browser, failed('3B', 'TestFollowerFailure3B', 'hasty_raft.py:HastyRaft'), { viewport: { width: 1280, height: 800 } })
  expect(await page.textContent('.finding .what')).toContain('committed without a majority')
  expect(await page.textContent('.finding .hint')).toContain('Raft, section 5.3')
  expect(await page.locator('.lanes .rule').count()).toBe(1)
  await sound(page)
  await shot(page, 'labs-failure')

  const last = await now(page)
  await page.keyboard.press('ArrowLeft')
  expect(await now(page)).not.toBe(last)
  await page.keyboard.press('ArrowRight')
  expect(await now(page)).toBe(last)
  await page.keyboard.press('Home')
  await page.keyboard.press('Shift+ArrowRight')
  expect(await now(page)).toMatch(/becomes leader in term 1/)
  expect(await page.locator('.node.leader').count()).toBe(1)
  await page.keyboard.press('0')
  await sound(page)
  expect(page.complaints).toEqual([])
})

test.each(['light', 'dark'] as const)('on a phone, %s', async (colorScheme) => {
  const [file] = readdirSync(join(place, 'labs-pages'))
  const page = await opened(browser, `file://${join(place, 'labs-pages', file!)}`, { viewport: { width: 390, height: 844 }, colorScheme })
  await sound(page)
  await shot(page, `labs-phone-${colorScheme}`)
  expect(page.complaints).toEqual([])
})

test('highlights the non-linearizable operation and handles thousands of messages', async () => {
  const url = failed('4A', 'TestPersistPartitionUnreliableLinearizable4A', 'forgetful_kv.py:ForgetfulKv')
  const began = Date.now()
  const page = await opened(browser, url)
  await page.waitForSelector('.span.without-place')
  expect(Date.now() - began).toBeLessThan(READY_MS_MAX)
  expect(await page.textContent('.finding .what')).toContain('cannot be linearized')
  await sound(page)
  await shot(page, 'labs-operations')
  expect(page.complaints).toEqual([])
})
