import { expect, it } from 'vitest'
import { bytesOf } from '../src/model/bytes'
import { brokenJson, bytesOfDraft, converted, draftOf, holds, tooLong } from '../src/model/draft'

/** Every text of up to `length` of the characters that a textarea or a draft treats specially. */
function texts(length: number): string[] {
  return length === 0 ? [''] : ['', ...texts(length - 1).flatMap((rest) => ['a', '\r', '\n', '␍', '\ufeff'].map((first) => first + rest))]
}

it('has the bytes of its value in every form, and nothing that a textarea would change', () => {
  for (const value of texts(5).map(bytesOf)) {
    const draft = draftOf(value)
    expect(draft.content).not.toContain('\r')
    expect([bytesOfDraft(draft), bytesOfDraft(converted(converted(draft, 'base64'), 'text'))]).toEqual([value, value])
  }
})

it('keeps all other bytes when text is typed at both ends', () => {
  for (const text of texts(5).filter((each) => !each.includes('␍'))) {
    const draft = draftOf(bytesOf(text))
    expect(bytesOfDraft({ ...draft, content: `#${draft.content}z` })).toEqual(bytesOf(`#${text}z`))
  }
})

it.each([
  [bytesOf('a\nb'), 'text', 'a\nb'],
  [bytesOf('a\r\nb'), 'crlf', 'a\nb'],
  [bytesOf('a\r\nb\n'), 'text', 'a␍\nb\n'],
  [bytesOf('a\0'), 'base64', 'YQA='],
  [Uint8Array.of(0xff, 0), 'base64', '/wA='],
])('shows %o as %s', (value, form, content) => {
  expect(draftOf(value)).toEqual({ form, content })
})

it('compares bytes, not their spelling', () => {
  expect(holds(bytesOfDraft({ form: 'base64', content: 'aGVs\nbG8=' }), bytesOf('hello'))).toBe(true)
  expect(holds(bytesOfDraft({ form: 'text', content: 'hello!' }), bytesOf('hello'))).toBe(false)
})

it('reports validation errors', () => {
  expect(bytesOfDraft({ form: 'base64', content: 'a?' })).toMatch(/Invalid base64/)
  expect(bytesOfDraft({ form: 'text', content: 'x'.repeat(1024 * 1024 + 1) })).toMatch(/the limit is 1048576 bytes/)
  expect(tooLong('key', new Uint8Array(4097))).toBe('The key is 4097 bytes long; the limit is 4096 bytes.')
  expect(tooLong('value', new Uint8Array(1024 * 1024))).toBeNull()
})

it.each([
  ['{"a": 1}', '{"a": 1,}', true],
  ['{"a": 1}', '{"a": 2}', false],
  ['{"a": 1,}', '{"a": 2,}', false],
  ['12', 'twelve', false],
])('knows whether changing %j to %j breaks JSON', (before, after, isBroken) => {
  expect(brokenJson(bytesOf(before), bytesOf(after)) !== null).toBe(isBroken)
})
