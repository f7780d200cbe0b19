import { describe, expect, it } from 'vitest'
import { bytesOf } from '../src/model/bytes'
import { fragmentOf, type Open, openOf, queryOf, viewOf } from '../src/model/places'
import { cellOf, everyRecord, pageOf, requestOf } from '../src/model/records'

const QUERY = { prefix: 'a\\xff/?records=', where: ['due__gt=12:00+02:00', 'name=A & B#?records='], order: '-due', columns: 'a,b.c' }

function cell(record: string, column: string) {
  return cellOf(pageOf(`{"records":[{"key":"k","record":${record}}]}`).records[0]!, column)
}

describe('a query for records', () => {
  it.each<Open>([{ kind: 'nothing' }, { kind: 'key', key: bytesOf('a?records=b') }])('shares the URL with %s', (open) => {
    const fragment = fragmentOf(open, QUERY)
    expect([viewOf(fragment), openOf(fragment), queryOf(fragment)]).toEqual(['keys', open, QUERY])
    expect(queryOf(fragmentOf(open))).toBeNull()
  })

  it('takes an invalid escape in the URL literally', () => {
    expect(queryOf('#/keys?records=a\\')).toEqual(everyRecord('a\\\\'))
  })

  it('is sent without its empty fields', () => {
    expect(requestOf({ prefix: 'u\\xff/', where: ['', 'a=1+1'], order: ' ', columns: '' })).toBe('prefix=u%FF%2F&where=a%3D1%2B1')
  })
})

describe('a cell', () => {
  it.each(['18446744073709551615', '0.10', '1E400', '{"a":[9007199254740993,null]}', 'null', 'true'])('shows %s exactly', (json) => {
    expect(cell(`{"x":${json}}`, 'x')).toEqual({ shown: json, isText: false })
  })

  it('escapes invisible characters', () => {
    expect(cell('{"x":"a\\n\\u202e"}', 'x')).toEqual({ shown: 'a\\x0a\\xe2\\x80\\xae', isText: true })
  })

  it('is shortened between characters', () => {
    expect(cell(`{"x":"a${'😀'.repeat(300)}"}`, 'x')?.shown).toBe(`a${'😀'.repeat(199)}…`)
  })

  it('is absent unless the record itself has the field', () => {
    expect([cell('{}', 'constructor'), cell('null', 'x')]).toEqual([null, null])
    expect(cell('{"__proto__":"own"}', '__proto__')?.shown).toBe('own')
  })
})
