// The change stream can be split into chunks at any position.

import { expect, test } from 'vitest'

import { escaped } from '../src/model/bytes'
import { NewsReader } from '../src/model/news'

const STREAM = [
  'retry: 1000\n\n',
  'event: ready\ndata: {}\n\n',
  'event: change\ndata: {"key":"a","version":1,"value":"event: ready"}\n\n',
  ': still here\n\n',
  'event: change\ndata: {"key_base64":"/w==","version":0}\n\n',
].join('')

test.each([1, 2, 7, 1000])('chunks of %i characters yield the same events', (length) => {
  const reader = new NewsReader()
  const told = []
  for (let at = 0; at < STREAM.length; at += length) told.push(...reader.take(STREAM.slice(at, at + length)))

  expect(told.map((key) => (key === null ? null : escaped(key)))).toEqual([null, 'a', '\\xff'])
})
