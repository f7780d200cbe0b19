// The position in a listing of keys or records, as the address holds it.

/** `token` is the node's cursor for the page. It is null for the first page, and for one whose cursor is not known. */
export type Position = { number: number; token: string | null }

/** `token` is the cursor of the next page, or null on the last one. */
export type Paged = { token: string | null }

export function positionOf(parameters: URLSearchParams): Position {
  const number = Number(parameters.get('page'))
  return Number.isSafeInteger(number) && number > 1 ? { number, token: parameters.get('token') || null } : { number: 1, token: null }
}

export function withPosition(parameters: URLSearchParams, { number, token }: Position): URLSearchParams {
  const next = new URLSearchParams([...parameters].filter(([name]) => name !== 'page' && name !== 'token'))
  if (number > 1) next.set('page', String(number))
  if (number > 1 && token !== null) next.set('token', token)
  return next
}

/** The cursors of one listing's pages, as far as they have been seen. The node's cursors lead only forward. */
export class Cursors {
  private readonly tokens = new Map<number, string>()

  at(number: number): Position {
    return { number, token: this.tokens.get(number) ?? null }
  }

  /** Loads a page. Without its cursor, this pages forward from the start, and stops early at the last page. */
  async load<P extends Paged>(wanted: Position, read: (token: string | null) => Promise<P>): Promise<{ number: number; page: P }> {
    let { number, token } = wanted.token === null ? this.at(wanted.number) : wanted
    if (token === null) number = 1
    for (; ; number++) {
      if (token !== null) this.tokens.set(number, token)
      const page = await read(token)
      if (number === wanted.number || page.token === null) return { number, page }
      token = page.token
    }
  }
}
