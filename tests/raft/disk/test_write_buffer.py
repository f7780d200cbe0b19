"""Tests for the in-memory write buffer.

These tests cover the behavior that is not visible to a reader of the database. `test_leveldb.py`
covers the rest.
"""

import asyncio
from pathlib import Path
from random import Random

import pytest

from raft.disk.leveldb import DATA_OPTIONS, SCANNED_ROWS_MAX, LevelDB
from raft.disk.write_buffer import LAZY_ROW_BYTES, MISSING, WriteBuffer, find_in_batches


def test_byte_count_covers_latest_unfrozen_values() -> None:
    """Each key counts once, with its latest value. Rows being handed to LevelDB no longer count."""
    buffer = WriteBuffer()
    buffer.put([(b"a", b"12345"), (b"b", b"1"), (b"a", b"12"), (b"b", None)])
    assert (buffer.bytes, len(buffer)) == (len(b"a12b"), 2)

    buffer.freeze()
    assert (buffer.bytes, len(buffer)) == (0, 0)

    buffer.put([(b"b", b"123"), (b"c", None), (b"c", b"1")])
    assert (buffer.bytes, len(buffer)) == (len(b"b123c1"), 2)


class Late:
    """A late row (`raft.ports.LazyRow`) that counts how often it is encoded."""

    def __init__(self, text: bytes) -> None:
        self.text, self.made = text, 0

    def encode(self) -> bytes:
        self.made += 1
        return self.text


def test_late_row_is_encoded_only_when_read() -> None:
    buffer = WriteBuffer()
    old, new, other = Late(b"old"), Late(b"new"), Late(b"other")
    buffer.put([(b"a", old), (b"b", other)])  # type: ignore[list-item]
    buffer.put([(b"a", new)])  # type: ignore[list-item]
    assert buffer.bytes == len(b"ab") + 2 * LAZY_ROW_BYTES

    batch = buffer.freeze()
    assert batch is not None and (old.made, new.made) == (0, 0)
    buffer.put([(b"c", new)])  # type: ignore[list-item]

    assert buffer.get(b"a") == buffer.get(b"c") == find_in_batches([batch], b"a") == b"new"
    assert [*buffer.writes_in(b"a", b"d")] == [(b"a", b"new"), (b"b", b"other"), (b"c", b"new")]
    assert list(batch.items()) == [(b"a", b"new"), (b"b", b"other")]
    assert find_in_batches([batch], b"z") is MISSING and old.made == 0


def test_forget_drops_only_the_given_batch() -> None:
    buffer = WriteBuffer()
    buffer.put([(b"a", b"old"), (b"b", b"old")])
    first = buffer.freeze()
    buffer.put([(b"a", b"new")])
    second = buffer.freeze()
    assert first is not None and second is not None and buffer.freeze() is None

    buffer.drop_batch(first)

    assert buffer.get(b"a") == b"new" and buffer.get(b"b") is MISSING
    assert [*buffer.writes_in(b"", b"z")] == [(b"a", b"new")]
    buffer.drop_batch(second)
    assert buffer.get(b"a") is MISSING and buffer.batches == ()


@pytest.mark.parametrize("seed", range(3))
def test_pages_and_scans_merge_all_pending_batches_and_encode_only_their_own_rows(
    tmp_path: Path, seed: int
) -> None:
    async def main() -> None:
        rng, expected, lazy = Random(seed), {}, []
        disk = LevelDB.create(tmp_path, DATA_OPTIONS)
        for layer in range(4):
            keys = [b"%d/%03d" % (rng.randrange(2), rng.randrange(500)) for _ in range(400)]
            rows = {key: rng.choice([None, Late(b"layer %d" % layer)]) for key in keys}
            expected |= {key: row and row.text for key, row in rows.items()}
            disk.write([*rows.items()])
            if layer == 0:
                await disk.flush()
            else:
                lazy += filter(None, rows.values())
                disk._buffer.freeze()  # The batch stays pending, as behind a busy writer thread.

        heads = disk.heads([(b"0/", b"00"), (b"1/", b"10")], 5, 1 << 20)

        live = sorted((key, value) for key, value in expected.items() if value)
        first = [[row for row in live if row[0].startswith(b"%d" % n)][:5] for n in range(2)]
        assert [[*head.rows] for head in heads] == first
        forward, backward = disk.range(b"0", b"2"), disk.range(b"0", b"2", reverse=True)
        assert (next(forward), next(backward)) == (live[0], live[-1])
        assert sum(row.made for row in lazy) < len(lazy) / 5
        disk.write([(key, None) for key, _ in live[::7]])  # It must not affect open scans.
        assert ([*forward], [*backward]) == (live[1:], live[-2::-1])
        disk._buffer.batches = ()  # The writer thread never got them.
        await disk.close()

    asyncio.run(main())


def test_scans_stop_checking_the_same_buffered_rows(tmp_path: Path) -> None:
    async def main() -> None:
        disk = LevelDB.create(tmp_path, DATA_OPTIONS)
        disk.write([(b"last", b"")])  # A scan that reaches the end always submits the buffer.
        await disk.flush()
        disk.write([(b"%03d" % number, b"v") for number in range(200)])

        for _ in range(SCANNED_ROWS_MAX // 200 + 2):
            assert len(disk.buffered.buffer) == 200
            assert disk.small_rows(b"007", b"009", 9, 0, False) == ([b"007", b"008"], [b"v"] * 2)

        assert len(disk.buffered.buffer) == 0
        await disk.close()

    asyncio.run(main())
