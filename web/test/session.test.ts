import { expect, it } from 'vitest'
import type { UserDocument } from '../src/model/documents'
import { ANONYMOUS, continued, identified, type Session, UNKNOWN } from '../src/model/session'

const user = (name: string) => ({ name }) as UserDocument
const shownTo = (name: string) => identified(UNKNOWN, user(name), name === ANONYMOUS ? null : name, false)
const fate = ({ view, reason }: Session) => [view === UNKNOWN.view ? 'kept' : 'dropped', reason]

it.each([
  // owner, the node's answer, the browser's login, unsaved text, the view, the form
  ['ops', 'ops', 'ops', false, 'kept', null],
  ['ops', null, 'ops', true, 'kept', 'ended'],
  ['ops', null, 'ops', false, 'dropped', 'ended'],
  ['ops', ANONYMOUS, 'ops', true, 'kept', 'ended'],
  ['ops', null, null, false, 'dropped', 'logged-out'],
  ['ops', ANONYMOUS, null, true, 'kept', 'logged-out'],
  ['ops', ANONYMOUS, null, false, 'dropped', null],
  ['ops', 'web', 'web', true, 'kept', 'replaced'],
  ['ops', 'web', 'web', false, 'dropped', null],
  [ANONYMOUS, null, null, true, 'kept', 'required'],
  [ANONYMOUS, 'ops', 'ops', true, 'kept', null],
])('the view of %s, when the node says %s, the login is %s and unsaved is %s, is %s with the form %s', (owner, current, login, hasUnsaved, ...expected) => {
  expect(fate(identified(shownTo(owner), current === null ? null : user(current), login, hasUnsaved))).toEqual(expected)
})

it('drops a hidden view when another user continues', () => {
  expect(fate(continued(identified(shownTo('ops'), user('web'), 'web', true)))).toEqual(['dropped', null])
})
