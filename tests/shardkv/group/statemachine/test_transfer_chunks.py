"""Tests for the change log of an outgoing shard, and for how its rows are split into chunks."""

from itertools import product

from shardkv.common.limits import CHUNK_CHANGES_MAX, CHUNK_ROW_OVERHEAD_BYTES
from shardkv.group.statemachine import chunks
from shardkv.group.statemachine.change_log import LATEST_OVERHEAD_BYTES, ChangeLog, count_changes
from shardkv.group.statemachine.rows import changes_prefix, generation_prefix
from shardkv.protocol.commands import ROWS_DONE, changes_cursor
from tests.support.memory_rows import MemoryRows
from tests.support.stores import S1

PREFIX, CHANGES = generation_prefix(S1, 5), changes_prefix(S1, 9)


class Source:
    """An outgoing shard's rows and change log, between two other copies of the shard."""

    def __init__(self, rows=()):
        self.rows = MemoryRows({PREFIX + key: value for key, value in rows})
        for generation in (4, 6):
            self.rows.put(generation_prefix(S1, generation) + b"a", b"another copy")
        self.log = ChangeLog(CHANGES, len(PREFIX))
        self.index = 0

    def write(self, key, value=b"v"):
        self.index += 1
        tracked = self.log.track(self.rows, self.index)
        if value is None:
            tracked.delete(PREFIX + key)
        else:
            tracked.put(PREFIX + key, value)

    def restart(self):
        self.log = ChangeLog(CHANGES, len(PREFIX), count_changes(self.rows, CHANGES))

    @property
    def shard(self):
        return chunks.OutgoingShard(S1, 2, 9, PREFIX, self.log, False, 1)

    def pull(self, cursor, bytes_max):
        return chunks.pull(self.rows, self.shard, cursor, bytes_max)


def size(rows):
    return sum(len(key) + len(value or b"") + CHUNK_ROW_OVERHEAD_BYTES for key, value in rows)


def rows_that_fit(rows, bytes_max):
    """Return the longest prefix of `rows` within the limit, but at least one row."""
    while len(rows) > 1 and size(rows) > bytes_max:
        rows = rows[:-1]
    return rows


def test_a_chunk_of_the_initial_scan_has_every_row_that_fits():
    rows = ((b"a", b"12345"), (b"bb", b""), (b"ccc", b"1" * 30), (b"d", b"1"))
    source = Source(rows)
    source.write(*rows[0])
    cursors = [*(key for key, _ in rows), ROWS_DONE]

    for start, bytes_max in product(range(len(rows)), range(size(rows) + 2)):
        chunk, _, left = source.pull(cursors[start], bytes_max)
        assert chunk.rows == rows_that_fit(rows[start:], bytes_max), (start, bytes_max)
        assert (chunk.next_cursor, left) == (cursors[start + len(chunk.rows)], 1)


def test_a_chunk_of_changes_has_every_row_that_fits():
    rows = ((b"d", b"12345"), (b"bb", None), (b"ccc", b"1" * 30), (b"a", b""))
    source = Source()
    for key, value in rows:
        source.write(key, value)

    for start, bytes_max in product(range(len(rows)), range(size(rows) + 2)):
        chunk, _, left = source.pull(changes_cursor(start), bytes_max)
        expected = rows_that_fit(rows[start:], bytes_max)
        end = start + len(expected)
        assert list(chunk.rows) == sorted(expected), (start, bytes_max)
        assert (chunk.next_cursor, left) == (changes_cursor(end), len(rows) - end)


def test_a_repeated_change_uses_no_space_even_after_a_restart():
    source = Source()
    for key in (b"a", b"a", b"b", b"a"):
        source.write(key)
    source.restart()
    rows = ((b"a", b"v"), (b"b", b"v"))

    chunk, _, left = source.pull(ROWS_DONE, size(rows))

    assert (chunk.rows, left) == (rows, 0)


def test_a_chunk_covers_a_limited_number_of_superseded_changes():
    source = Source()
    for _ in range(CHUNK_CHANGES_MAX + 5):
        source.write(b"a")

    chunk, _, left = source.pull(changes_cursor(3), 1000)

    assert (chunk.rows, chunk.next_cursor, left) == ((), changes_cursor(3 + CHUNK_CHANGES_MAX), 2)


def test_the_index_of_latest_changes_is_cleared_only_above_its_budget():
    source = Source()
    source.log.bytes_max = 3 * (2 + LATEST_OVERHEAD_BYTES)
    keys = [b"k%d" % number for number in range(7)]

    def indexed_after(*written):
        for key in written:
            source.write(key)
        return [key for key in keys if source.log.is_superseded(key, 0)]

    assert indexed_after(*keys[:2] * 4) == keys[:2], "a rewritten row uses no further memory"
    assert indexed_after(keys[2]) == keys[:3]
    assert indexed_after(keys[3]) == [keys[3]]
    assert indexed_after(*keys[4:]) == keys[3:], "the whole budget is available again"
    assert indexed_after(b"k" * 300) == [], "a long key counts with its length"


def test_every_interleaving_of_writes_pulls_and_restarts_transfers_the_final_rows():
    """S3, with one row per chunk."""
    events = ("put a", "put b", "delete a", "pull", "restart")
    for schedule in product(events, repeat=5):
        expected = {b"a": b"old", b"c": b"old"}
        source, staged, cursor = Source(expected.items()), {}, b""
        for number, event in enumerate(schedule):
            if event == "restart":
                source.restart()
            elif event != "pull":
                key = event[-1].encode()
                expected[key] = b"%d" % number if event.startswith("put") else None
                source.write(key, expected[key])
            elif chunk := source.pull(cursor, 1).chunk:
                staged.update(chunk.rows)
                cursor = chunk.next_cursor
        while chunk := source.pull(cursor, 1).chunk:
            assert chunk.next_cursor > cursor, schedule
            staged.update(chunk.rows)
            cursor = chunk.next_cursor
        assert (staged, cursor) == (expected, changes_cursor(source.index)), schedule
