"""Estimates how much of a database's tables is occupied by deleted and overwritten rows.

LevelDB reports the size of any key range on disk, and a scan of the range shows how much of that is
live. The difference is *dead space*. It is measured instead of counted, so writes cost nothing
extra, the cause of a delete does not matter, and a restart forgets nothing.

Only a sample is scanned. The key space is cut into *segments* of about one table, and the first
rows of each segment stand for all of it. Adjacent segments form a *piece*, the unit of compaction.
"""

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raft.disk.delete_runs import Size
from raft.disk.leveldb_options import MIB

SEGMENT_BYTES: Final = 2 * MIB
PIECE_BYTES: Final = 16 * MIB
"""The amount that is compacted at a time. Closing the database waits for the current piece."""
SAMPLE_ROWS: Final = 256
SAMPLE_BYTES: Final = 256 * 1024
"""The sample of a segment ends at either limit."""
ROW_BYTES: Final = 12
"""What a table stores for each row besides its key and value: lengths and a sequence number."""
RESTART_ROWS: Final = 16
"""LevelDB stores one key in this many in full, and omits the shared prefix of the others."""
KEY_BYTES: Final = 128
"""Number of leading key bytes considered when a segment is cut inside a table."""
CUT_TOLERANCE_BYTES: Final = 32 * 1024

_LEVEL: Final = re.compile(rb"--- level (\d+) ---")
_TABLE: Final = re.compile(rb" \d+:(\d+)\['(.*?)' @ \d+ : \d+ \.\. '(.*)' @ \d+ : \d+\]")
_ESCAPE: Final = re.compile(rb"\\x([0-9a-f]{2})")

Row = tuple[bytes, bytes]


class Table(NamedTuple):
    """One of LevelDB's table files, with its first and last key."""

    level: int
    size: int
    first: bytes
    last: bytes


class SizedRange(NamedTuple):
    """A key range with its size on disk and its estimated dead space, in bytes."""

    starts: tuple[bytes, ...]
    """The first key of each segment."""
    end: bytes
    size: int
    dead: int


def parse_tables(listing: bytes) -> list[Table]:
    """Parse the `leveldb.sstables` property.

    LevelDB does not escape backslashes, so a key that contains one may be decoded wrongly. That
    only shifts a boundary between segments.
    """
    tables, level = [], 0
    for line in listing.splitlines():
        if heading := _LEVEL.fullmatch(line):
            level = int(heading[1])
        elif table := _TABLE.fullmatch(line):
            tables.append(Table(level, int(table[1]), _unescape(table[2]), _unescape(table[3])))
    return tables


def _unescape(key: bytes) -> bytes:
    return _ESCAPE.sub(lambda escape: bytes([int(escape[1], 16)]), key)


def segments(tables: Sequence[Table], size: Size) -> Iterator[tuple[bytes, bytes, int]]:
    """Yield the start, end and size of adjacent key ranges that cover all tables, in key order."""
    if not tables:
        return
    end = max(max(table.first, table.last) for table in tables) + b"\0"
    for lo, hi in pairwise([*sorted({table.first for table in tables}), end]):
        disk_bytes = size(lo, hi)
        while disk_bytes > 2 * SEGMENT_BYTES and lo < (cut := _find_cut_key(lo, hi, size)) < hi:
            first = size(lo, cut)
            if not first:
                break
            yield lo, cut, first
            lo, disk_bytes = cut, disk_bytes - first
        yield lo, hi, disk_bytes


def _find_cut_key(lo: bytes, hi: bytes, size: Size) -> bytes:
    """Bisect for the key that is `SEGMENT_BYTES` after `lo` on disk.

    Cutting at round keys would be cheaper, but then every sample would start where a shard starts,
    and would miss a deleted prefix that sorts later.
    """
    below, above = (int.from_bytes(key[:KEY_BYTES].ljust(KEY_BYTES, b"\0")) for key in (lo, hi))
    while above - below > 1:
        middle = (below + above) // 2
        excess = size(lo, middle.to_bytes(KEY_BYTES)) - SEGMENT_BYTES
        if excess < 0:
            below = middle
        else:
            above = middle
            if excess <= CUT_TOLERANCE_BYTES:
                break
    return above.to_bytes(KEY_BYTES)


def stored_bytes(rows: Sequence[Row], block_bytes: int, *, compressed: bool) -> int:
    """Estimate the space that consecutive rows occupy in a table."""
    total = 0
    block = bytearray()
    previous = b""
    for number, (key, value) in enumerate(rows, 1):
        shared = _shared_bytes(previous, key) if block and number % RESTART_ROWS else 0
        overhead = zlib.crc32(key).to_bytes(ROW_BYTES)  # compresses like a sequence number
        block += key[shared:] + overhead + value
        previous = key
        if len(block) >= block_bytes or number == len(rows):
            total += len(key) + (_compressed_bytes(block) if compressed else len(block))
            block.clear()
    return total


def _shared_bytes(first: bytes, second: bytes) -> int:
    """Return the length of the common prefix of two keys."""
    length = min(len(first), len(second))
    difference = int.from_bytes(first[:length]) ^ int.from_bytes(second[:length])
    return length - (difference.bit_length() + 7) // 8


def _compressed_bytes(block: bytearray) -> int:
    """Approximate Snappy by DEFLATE with fixed codes, which also saves only on repetitions."""
    deflate = zlib.compressobj(1, wbits=-zlib.MAX_WBITS, strategy=zlib.Z_FIXED)
    return min(len(block), len(deflate.compress(block) + deflate.flush()))


def dead_bytes(
    lo: bytes,
    disk_bytes: int,
    rows: Iterable[Row],
    size: Size,
    stored: Callable[[Sequence[Row]], int],
) -> int:
    """Estimate the dead space of a segment that starts at `lo` and occupies `disk_bytes` bytes.

    Args:
        rows: The segment's live rows. Only a sample is consumed.
        stored: Returns the space that rows occupy in a table.
    """
    sample: list[Row] = []
    sampled = 0
    for key, value in rows:
        if len(sample) >= SAMPLE_ROWS or sampled >= SAMPLE_BYTES:
            covered = size(lo, key)
            return disk_bytes * max(0, covered - stored(sample)) // max(1, covered)
        sample.append((key, value))
        sampled += len(value)
    return max(0, disk_bytes - stored(sample))


def join_pieces(parts: Iterable[SizedRange]) -> list[SizedRange]:
    """Join adjacent pieces until each has about `PIECE_BYTES`."""
    pieces: list[SizedRange] = []
    for part in parts:
        if pieces and pieces[-1].size < PIECE_BYTES:
            starts, _, size, dead = pieces.pop()
            part = SizedRange(starts + part.starts, part.end, size + part.size, dead + part.dead)
        pieces.append(part)
    return pieces


def bytes_to_compact(piece: SizedRange, tables: Iterable[Table]) -> int:
    """Return the most that compacting `piece` writes before it deletes anything.

    Tables of level 0 overlap each other, so all of them may be rewritten, together with level 1.
    """
    lo, hi = piece.starts[0], piece.end
    return sum(t.size for t in tables if t.level <= 1 or (t.first <= hi and t.last >= lo))
