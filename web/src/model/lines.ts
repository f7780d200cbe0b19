// Preserves line endings. A textarea normalizes them to \n, so the original endings are restored on save.

const ENDS = /(\r\n|\r|\n)/

/** Normalizes line endings to \n, as a textarea does. */
export function shownLines(text: string): string {
  return text.replace(/\r\n?/g, '\n')
}

/**
 * Restores the line endings of `before` in the edited text.
 *
 * Unchanged lines at the start and end keep their own endings. All other lines get the most common ending.
 */
export function withEndsOf(before: string, edited: string): string {
  const pieces = before.split(ENDS)
  const old = pieces.filter((_, at) => at % 2 === 0).map((text, at) => ({ text, end: pieces[at * 2 + 1] ?? '' }))
  const lines = edited.split('\n')
  const most = Math.min(old.length, lines.length)
  let head = 0
  while (head < most && old[head]!.text === lines[head]) head++
  let tail = 0
  while (tail < most - head && old[old.length - 1 - tail]!.text === lines[lines.length - 1 - tail]) tail++
  const usual = usualEnd(before)
  return lines
    .map((line, at) => {
      if (at === lines.length - 1) return line
      const kept = at < head ? old[at] : at >= lines.length - tail ? old[old.length - (lines.length - at)] : undefined
      return line + (kept?.end || usual)
    })
    .join('')
}

/** Returns the most common line ending in the text. */
export function usualEnd(text: string): string {
  const ends = text.match(/\r\n|\r|\n/g) ?? []
  const count = (end: string) => ends.filter((each) => each === end).length
  return ['\n', '\r\n', '\r'].reduce((best, end) => (count(end) > count(best) ? end : best))
}

/** Returns a hint about the text's line endings, or null if they are all \n. */
export function ofEnds(text: string): string | null {
  if (!text.includes('\r')) return null
  const all = new Set(text.match(/\r\n|\r|\n/g))
  if (all.size > 1) return 'The value has mixed line endings, which are preserved when you save.'
  return `The value has ${all.has('\r\n') ? 'CRLF' : 'CR'} line endings, which are preserved when you save.`
}
