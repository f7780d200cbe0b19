import { describe, expect, it } from 'vitest'
import { bytesOf } from '../src/model/bytes'
import { hrefOf, type Open, placeOf } from '../src/model/places'
import { cellOf, everyRecord, pageOf, queryOf, queryParameters, requestOf } from '../src/model/records'

const QUERY = { prefix: 'a\\xff/?records=', where: ['due__gt=12:00+02:00', 'name=A & B#?records='], order: '-due', columns: 'a,b.c' }

function cell(record: string, column: string) {
  return cellOf(pageOf(`{"records":[{"key":"k","record":${record}}]}`).records[0]!, column)
}

describe('a query for records', () => {
  it.each<Open>([{ kind: 'nothing' }, { kind: 'key', key: bytesOf('a?records=b') }])('shares the URL with %s', (open) => {
    const place = placeOf(hrefOf('keys', { open, parameters: queryParameters(QUERY) }))
    expect([place.view, place.open, queryOf(place.parameters)]).toEqual(['keys', open, QUERY])
    expect(queryOf(placeOf(hrefOf('keys', { open })).parameters)).toBeNull()
  })

  it('takes an invalid escape in the URL literally', () => {
    expect(queryOf(placeOf('#/keys?records=a\\').parameters)).toEqual(everyRecord('a\\\\'))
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
