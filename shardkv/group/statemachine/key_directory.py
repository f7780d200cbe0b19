"""The key directory: a group's keys and their versions, stored once more in key order.

Data rows are stored by shard, so that a shard can move. Without the directory, every listing, count
and range check has to seek in each shard and merge the results.

**Invariant (S13): while the directory is complete and the group has no garbage, it has exactly the
keys of the group's live shard copies, each with its current version.** At any other time, readers
scan the shards instead, and get the same result. The rules are:

- **D1.** Each write of a data row changes the key's directory row in the same disk batch. This
  includes the rows that a migration stages. The changes are derived from the batch's writes, so no
  command can forget them.
- **D2.** The batch that deletes a garbage row also deletes its directory row, unless the shard's
  live copy has that key. A live copy is newer than all garbage, so it wrote that row last.
- **D3.** A build moves one cursor through the rows. It deletes the directory rows that it finds,
  and then adds one for each data row. Each step is stored together with the cursor, so a build
  continues after a crash or on the replica that receives a snapshot. D1 keeps the rows behind the
  cursor current.
- **D4.** The directory exists only from `DIRECTORY_LEVEL` on. No release that would leave it
  outdated runs a replica at that level.
- **D5.** Only a running replica maintains and reads it. Backups and rescues leave it out, so a
  restored store builds it again.

Like garbage collection, a build is not in the log. Replicas differ in their progress, but no result
depends on it. `rows.py` has the format.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from struct import Struct
from typing import Final

from raft.disk.range_heads import small_rows
from raft.disk.stored_rows import resolved, stored_rows
from raft.disk.write_buffer import merge_writes
from raft.ports import Reader, Rows, Write
from shardkv.common.limits import GARBAGE_BYTES_MAX
from shardkv.group.statemachine.rows import (
    DATA,
    DATA_KEY_BYTES,
    DIRECTORY,
    DIRECTORY_CURSOR_KEY,
    GENERATIONS,
    ROW_OVERHEAD_BYTES,
    decode_cursor,
    encode_cursor,
    parse_prefix,
    row_version,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.indexes import ENTRY

DIRECTORY_LEVEL: Final = 9
"""The feature level from which a group has a directory (D4)."""
COMPLETE: Final = GENERATIONS[1]
"""The cursor of a finished build."""
_PREFIX: Final = DIRECTORY[0]
_ENTRIES: Final = _PREFIX + ENTRY
_SUMMARY: Final = Struct(f">{ROW_OVERHEAD_BYTES}sI")  # It truncates a row to its header.
_STEP_ROWS_MIN: Final = 16
_SHARD_ROWS: Final = GENERATIONS[0][0]
_DATA: Final = DATA[0]
_KIND_AT: Final = DATA_KEY_BYTES - 1


def is_data_key(row_key: bytes) -> bool:
    return row_key[0] == _SHARD_ROWS and row_key[_KIND_AT] == _DATA


def directory_row(row_key: bytes, row: bytes) -> tuple[bytes, bytes]:
    """Return the key and the value of a data row's directory row.

    An entry of an index keeps its value, the key of its record, so that a query need not read it.
    """
    key = _PREFIX + row_key[DATA_KEY_BYTES:]
    return key, row if key.startswith(_ENTRIES) else _SUMMARY.pack(row, len(row))


def directory_range(start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of the directory rows of the keys with `start <= key < end`."""
    lo = _PREFIX + start
    return lo, DIRECTORY[1] if end is None else max(lo, _PREFIX + end)


def record_writes(rows: Rows) -> None:
    """Add the changes of the directory to a batch (D1). Repeating this has no further effect."""
    put, summarize = rows.put, _SUMMARY.pack
    # Every write comes here, so this repeats `is_data_key` and `directory_row` without calls.
    written = {
        _PREFIX + row_key[DATA_KEY_BYTES:]: row
        for row_key, row in rows.writes()
        if row_key[0] == _SHARD_ROWS and row_key[_KIND_AT] == _DATA
    }
    for key, row in written.items():
        if type(row) is bytes:
            put(key, row if key.startswith(_ENTRIES) else summarize(row, len(row)))
        else:
            assert row is None, "no data row is lazy"
            rows.delete(key)


def read_in_batch(
    rows: Rows, lo: bytes, hi: bytes, expected: int
) -> Iterator[tuple[bytes, int, int]]:
    """Yield each key of a range with its version and row size, while a batch is being applied.

    Args:
        expected: About how many keys the caller will take.
    """
    newer: list[Write] = []
    for row_key, row in rows.writes():  # The directory gets these only at the end of the batch.
        if is_data_key(row_key) and lo <= (key := row_key[DATA_KEY_BYTES:]) < hi:
            newer.append((key, directory_row(row_key, row)[1] if type(row) is bytes else None))
    stored = _read_in_steps(rows, *directory_range(lo, hi), max(expected, _STEP_ROWS_MIN))
    for key, listed in merge_writes(stored, sorted(newer), reverse=False):
        size = len(listed) if key.startswith(ENTRY) else int.from_bytes(listed[ROW_OVERHEAD_BYTES:])
        yield key, row_version(key, listed), size


def _read_in_steps(rows: Reader, lo: bytes, hi: bytes, step: int) -> Iterator[tuple[bytes, bytes]]:
    while True:
        keys, listed = small_rows(rows, lo, hi, step, len(_PREFIX))
        yield from zip(keys, listed, strict=True)
        if len(keys) < step:
            return
        lo = _PREFIX + keys[-1] + b"\0"


def obsolete_rows(
    rows: Reader, shards: Sequence[HeldShard], garbage: Sequence[Write]
) -> list[Write]:
    """Return the deletes of directory rows that must accompany these deletes of garbage (D2).

    They descend, or the disk would take these scattered rows for a dead range, and compact it.
    """
    deletes: list[Write] = []
    for row_key, _ in reversed(garbage):
        if is_data_key(row_key):
            held, key = shards[parse_prefix(row_key)[0]], row_key[DATA_KEY_BYTES:]
            if not held.record.generation or not _exists(rows, held.data_prefix + key):
                deletes.append((_PREFIX + key, None))
    return deletes


def _exists(rows: Reader, key: bytes) -> bool:
    """Return whether a row exists, without reading its value file."""
    return next(stored_rows(rows, key, key + b"\0"), None) is not None


def stored_cursor(rows: Reader) -> bytes:
    """Return the key at which the build continues, or `COMPLETE`."""
    row = rows.get(DIRECTORY_CURSOR_KEY)
    return DIRECTORY[0] if row is None else decode_cursor(row)


def build_step(rows: Reader, cursor: bytes, rows_max: int) -> list[Write]:
    """Return the writes of the next step of a build (D3). The group must have no garbage."""
    writes: list[Write] = []
    size, reached = 0, COMPLETE
    for count, (key, stored) in enumerate(islice(_rows_from(rows, cursor), rows_max + 1)):
        if count == rows_max or size >= GARBAGE_BYTES_MAX:
            reached = key
            break
        if key < DIRECTORY[1]:
            writes.append((key, None))
        elif is_data_key(key):
            stored = resolved(rows, key, stored)
            writes.append(directory_row(key, stored))
        size += len(key) + len(stored)
    return [*writes, (DIRECTORY_CURSOR_KEY, encode_cursor(reached))]


def _rows_from(rows: Reader, cursor: bytes) -> Iterator[tuple[bytes, bytes]]:
    ranges = [(max(lo, cursor), hi) for lo, hi in (DIRECTORY, GENERATIONS) if cursor < hi]
    return chain.from_iterable([stored_rows(rows, lo, hi) for lo, hi in ranges])
