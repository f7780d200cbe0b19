import { describe, expect, it } from 'vitest'
import { bytesOf } from '../src/model/bytes'
import { bytesOfDraft, changed, draftOf, inForm } from '../src/model/draft'
import { ofEnds, withEndsOf } from '../src/model/lines'

describe('text with line endings that a textarea normalizes', () => {
  it.each(['a\r\nb\r\n', 'a\rb', 'a\r\nb\nc\rd', '\r\n', '\r\n\r\n\r\n', 'a\n\r\nb', '\r'])('round-trips: %j', (text) => {
    const draft = draftOf(bytesOf(text))
    expect(draft.form).toBe('text')
    expect(draft.content).not.toContain('\r')
    expect(bytesOfDraft(draft)).toEqual(bytesOf(text))
    expect(changed(draft, bytesOf(text))).toBe(false)
    expect(bytesOfDraft(inForm(inForm(draft, 'base64'), 'text'))).toEqual(bytesOf(text))
  })

  it.each([
    ['a new line gets the most common ending', 'a\r\nb\r\n', 'a\nnew\nb\n', 'a\r\nnew\r\nb\r\n'],
    ['an appended line gets the most common ending', 'a\r\nb', 'a\nb\nc', 'a\r\nb\r\nc'],
    ['unchanged lines keep their endings', 'a\nb\r\nc\r\nd\r\n', 'a\nB\nc\nd\n', 'a\nB\r\nc\r\nd\r\n'],
    ['deleting everything leaves an empty value', 'a\r\nb\r\n', '', ''],
  ])('%s', (_, before, edited, saved) => {
    expect(withEndsOf(before, edited)).toBe(saved)
  })

  it('shows a hint', () => {
    expect(ofEnds('a\nb')).toBeNull()
    expect(ofEnds('a\r\nb')).toBe('The value has CRLF line endings, which are preserved when you save.')
    expect(ofEnds('a\r\nb\n')).toMatch(/mixed line endings/)
  })
})
