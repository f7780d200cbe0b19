"""Per-shard digests of the state that must be identical on all replicas.

A digest covers everything that the group's log determines for a shard: its record, all of its rows
(keys, values, versions, sessions and idempotency keys), its change rows during a migration, and the
current configuration. At a given index, this state is byte-for-byte identical on every replica,
even for a migrating shard.

Rows of obsolete generations are excluded, because each replica garbage-collects them on its own
schedule. No record refers to them, so the scan does not reach them.

The controller group has no shards. Its whole state is digested as shard 0.

The same scan can check each shard's indexes (`index_audit.py`), and a scan of all shards the key
directory (`directory_audit.py`). That does not affect the digests.
"""

from collections.abc import Collection, Generator, Iterator
from hashlib import blake2b
from itertools import chain
from struct import Struct
from typing import Final, NamedTuple

from raft.ports import Reader
from raft.types import GroupId
from shardctrler.types import CONTROLLER, ShardId
from shardkv.group.statemachine.directory_audit import DirectoryAudit, is_directory_exact
from shardkv.group.statemachine.index_audit import IndexAudit
from shardkv.group.statemachine.phases import SERVING_PHASES
from shardkv.group.statemachine.rows import (
    CONFIG_KEY,
    DATA,
    RECORDS,
    RowDamaged,
    decode_record,
    end_of_rows,
    generation_prefix,
    record_key,
    record_shard,
)
from shardkv.group.statemachine.shard import live_prefixes
from shardkv.protocol.indexes import Index
from shardkv.protocol.verify import ShardDigest

DIGEST_BYTES: Final = 16
SLICE_ROWS: Final = 1024
SLICE_BYTES: Final = 512 * 1024
"""A slice ends at the row that reaches either limit, which takes about 2 ms."""
INDEXED_ROW_COST: Final = 6
"""Checking a record or an entry against one index takes as long as hashing this many rows."""

_LENGTHS: Final = Struct(">II")
_LAST_KEY: Final = b"\xff" * 8

Row = tuple[bytes, bytes]


class IndexMismatch(NamedTuple):
    """An index whose rows in one shard do not match the shard's records."""

    shard: int
    damaged: Index


class DirectoryMismatch(NamedTuple):
    """A key directory that does not match the group's data rows."""


def digests(
    rows: Reader, gid: GroupId, wanted: Collection[int] = (), *, checks_indexes: bool = False
) -> Generator[ShardDigest | IndexMismatch | DirectoryMismatch | int]:
    """Hash a state in slices, yielding a `ShardDigest` for each shard.

    After each slice, this also yields the number of bytes read in it, and the caller may pause.

    Args:
        rows: The state, which must not change during the iteration.
        wanted: The shards to hash, or all that have a record if empty.
        checks_indexes: Whether to yield an `IndexMismatch` for each damaged index, and a
            `DirectoryMismatch`.
    """
    count = size = 0
    is_whole = checks_indexes and gid != CONTROLLER and not wanted
    directory = _start_directory_audit(rows) if is_whole else None
    for shard, shard_rows in _rows_by_shard(rows, gid):
        if wanted and shard not in wanted:
            continue
        hash_ = blake2b(digest_size=DIGEST_BYTES)
        audit = _start_audit(rows, ShardId(shard)) if checks_indexes and gid != CONTROLLER else None
        for key, value in shard_rows:
            if audit is not None:
                count += INDEXED_ROW_COST * audit.add(key, value)
            if directory is not None:
                directory.add(key, value)
            hash_.update(_LENGTHS.pack(len(key), len(value)) + key)
            hash_.update(value)
            count, size = count + 1, size + len(key) + len(value)
            if count >= SLICE_ROWS or size >= SLICE_BYTES:
                yield size
                count = size = 0
        for index in () if audit is None else audit.damaged():
            yield IndexMismatch(shard, index)
        yield ShardDigest(shard, hash_.digest())
    yield size
    if directory is not None:
        yield from directory.subtract_directory()
        if directory.is_damaged:
            yield DirectoryMismatch()


def _start_directory_audit(rows: Reader) -> DirectoryAudit | None:
    """Return the check of the key directory, or None if that is not in use."""
    try:
        return DirectoryAudit(rows) if is_directory_exact(rows) else None
    except RowDamaged:
        return None  # The damaged row makes the digest differ, or stops the replica at its start.


def _start_audit(rows: Reader, shard: ShardId) -> IndexAudit | None:
    """Return the check of a shard's indexes, or None if it has none or is not served here."""
    key = record_key(shard)
    try:
        record = decode_record(key, rows.get(key) or b"")
        if record.phase not in SERVING_PHASES:
            return None  # An arriving copy is incomplete.
        audit = IndexAudit(rows, generation_prefix(shard, record.generation) + DATA)
    except RowDamaged:
        return None  # The damaged row makes the digest differ.
    return audit if audit.has_indexes else None


def _rows_by_shard(rows: Reader, gid: GroupId) -> Iterator[tuple[int, Iterator[Row]]]:
    """Yield each shard with an iterator over its rows."""
    if gid == CONTROLLER:
        yield 0, rows.range(b"", _LAST_KEY)
        return
    config = rows.get(CONFIG_KEY) or b""
    for key, row in rows.range(*RECORDS):
        shard = record_shard(key)
        try:
            live = live_prefixes(shard, decode_record(key, row))
        except RowDamaged:
            live = ()  # The damaged record alone makes the digest differ.
        copies = [rows.range(prefix, end_of_rows(prefix)) for prefix in live]
        yield int(shard), chain([(CONFIG_KEY, config), (key, row)], *copies)
