"""The rows of one replica in the scratch copy, with substitutes for those that are unknown.

A client's key whose state is unknown reads as a *placeholder*: a well-formed row whose value starts
with a random mark. The state machine can overwrite or delete it like any row, which makes the key
known again. An unknown row of any other kind reads as absent, and its shard counts as damaged.
"""

import asyncio
import secrets
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from raft.disk.large_values import references
from raft.disk.large_values.references import REFERENCE_PREFIX, ValueDamaged
from raft.disk.process import is_damage
from raft.disk.stored_rows import stored_rows
from raft.errors import DataUnusable, UnreadableValue
from raft.host.background import wait_shielded
from raft.ports import LazyRow, LazyWrite
from shardctrler.types import ShardId
from shardkv.datadir.node_directory import DATA_DATABASE
from shardkv.group.statemachine.rows import (
    DATA,
    DATA_KEY_BYTES,
    GENERATIONS,
    ROW_OVERHEAD_BYTES,
    SESSIONS,
    encode_row,
    parse_prefix,
    row_version,
)
from shardkv.group.statemachine.transaction_table import PARTS
from shardkv.protocol.indexes import CATALOG, prefix_of
from shardkv.rescue.report import Reason
from shardkv.rescue.source import Source

# The kinds of rows in a shard that have no public name. See `statemachine/rows.py`.
BATCH_RESULTS: Final = b"b"
SESSION_OWNERS: Final = b"u"
COMMIT_RECORDS: Final = b"o"
TTLS: Final = b"l"
IDEMPOTENCY_RECORDS: Final = b"i"

_MARK: Final = secrets.token_bytes(16)
_CATALOGS: Final = DATA + CATALOG
_REASONS: Final = tuple(Reason)
_REASON_AT: Final = ROW_OVERHEAD_BYTES + len(_MARK)


class Placeholder(NamedTuple):
    """What is known about a key whose state is unknown."""

    reason: Reason
    older_row: bytes = b""
    """A readable row that may be outdated, if there is one."""
    version: int = 0
    """The current version, or 0 if that is unknown too."""

    def encode(self, length: int = 0) -> bytes:
        """Return the row. A range delete's step depends on `length`, that of the real row."""
        head = bytes([_REASONS.index(self.reason), bool(self.older_row)])
        return encode_row(self.version, _MARK + head + self.older_row).ljust(length, b"\0")


def placeholder_in(row: bytes | None) -> Placeholder | None:
    """Decode a data row if it is a placeholder."""
    if row is None or not row.startswith(_MARK, ROW_OVERHEAD_BYTES):
        return None
    older_row = row[_REASON_AT + 2 :] if row[_REASON_AT + 1] else b""
    return Placeholder(_REASONS[row[_REASON_AT]], older_row, row_version(b"", row))


def kind_of(key: bytes) -> bytes:
    """Return the kind of a shard's row, or b"" for a row that is not in a shard."""
    return key[DATA_KEY_BYTES - 1 : DATA_KEY_BYTES] if key[:1] == GENERATIONS[0] else b""


class SalvagedRows:
    """A `raft.ports.Rows` that writes through to the scratch copy.

    Args:
        prefix: The prefix of the replica's rows in the database.
        keeps_uncertain: Whether TTLs that may be outdated are used.
    """

    def __init__(self, source: Source, prefix: bytes, *, keeps_uncertain: bool) -> None:
        self.unreadable: set[bytes] = set()
        """The keys of the unreadable rows seen so far, other than data rows."""
        self.unknown_versions: set[ShardId] = set()
        """The shards in which a placeholder without a version has been read."""
        self.shards_with_placeholders: set[ShardId] = set()
        """The shards in which any placeholder has been read or written."""
        self.unknown_catalogs: dict[bytes, bytes] = {}
        """The prefixes of which `range` has left out a catalog, each with an older row, if any."""
        self._source = source
        self._disk = source.data
        self._prefix = prefix
        self._has_gaps = bool(source.gaps.overlaps(prefix, prefix + b"\xff"))
        self._written_in_gaps: set[bytes] = set()
        # An outdated row of another kind is better than none.
        self._harmful_if_outdated = (BATCH_RESULTS, SESSIONS, PARTS) + (
            () if keeps_uncertain else (TTLS,)
        )

    # Reading

    def get(self, key: bytes) -> bytes | None:
        try:
            row = self._disk.get(self._prefix + key)
        except UnreadableValue:
            reference = self._disk.reference(self._prefix + key)
            assert reference is not None, "only a reference can be unreadable"
            row = self._read_file(key, reference.encode())
        return self._hide_if_outdated(key, row) if self._has_gaps else row

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        has_gaps = bool(self.gaps_in(lo, hi))
        for key, stored in self.stored_rows(lo, hi, reverse=reverse):
            row = self._read_file(key, stored) if stored.startswith(REFERENCE_PREFIX) else stored
            if has_gaps:
                row = self._hide_if_outdated(key, row)
            if row is not None and not self._is_unknown_catalog(key, row):
                yield key, row

    def _is_unknown_catalog(self, key: bytes, row: bytes) -> bool:
        """A shard could not load a placeholder as a catalog, so it must not find one."""
        if not key.startswith(_CATALOGS, DATA_KEY_BYTES - len(DATA)):
            return False
        prefix, unknown = prefix_of(key[DATA_KEY_BYTES:]), placeholder_in(row)
        if prefix is None or unknown is None:
            return False
        self.unknown_catalogs[prefix] = unknown.older_row or self.unknown_catalogs.get(prefix, b"")
        return True

    def stored_rows(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows as they are stored, including unknown ones."""
        prefix = self._prefix
        for key, stored in stored_rows(self._disk, prefix + lo, prefix + hi, reverse=reverse):
            yield key[len(prefix) :], stored

    def gaps_in(self, lo: bytes, hi: bytes) -> list[tuple[bytes, bytes]]:
        """Return the parts of `[lo, hi)` that a damaged table covers."""
        size = len(self._prefix)
        parts = self._source.gaps.overlaps(self._prefix + lo, self._prefix + hi)
        return [(start[size:], end[size:]) for start, end in parts]

    def is_in_doubt(self, key: bytes) -> bool:
        """Return whether a damaged table may have held the row's newest version."""
        if not self._has_gaps or key in self._written_in_gaps:
            return False
        return self._source.gaps.is_in_doubt(self._prefix + key)

    def _hide_if_outdated(self, key: bytes, row: bytes | None) -> bytes | None:
        if not self.is_in_doubt(key):
            return row
        if kind_of(key) != DATA:
            return None if kind_of(key) in self._harmful_if_outdated else row
        self.unknown_versions.add(parse_prefix(key)[0])
        self.shards_with_placeholders.add(parse_prefix(key)[0])
        older_row = b"" if row is None or placeholder_in(row) else row
        return Placeholder(Reason.DAMAGED_TABLE, older_row).encode()

    def _read_file(self, key: bytes, stored: bytes) -> bytes | None:
        reference = references.decode_reference(stored)
        try:
            return self._disk.large_values.read(stored)
        except ValueDamaged as damage:
            if not is_damage(damage.__cause__):
                raise DataUnusable(
                    f"{self._original(reference.file)}: {damage.__cause__}"
                ) from None
        reason = Reason.UNREADABLE
        index_key = _index_key(reference.file)
        if self._source.gaps.is_in_doubt(index_key):
            try:  # The copy has dropped the file if its index row was lost.
                content = references.read_content(self._original(reference.file), reference)
                return reference.head + content
            except ValueDamaged as damage:
                if not is_damage(damage.__cause__):
                    raise DataUnusable(str(damage)) from damage
        elif not any(True for _ in self._disk.stored_rows(index_key, index_key + b"\0")):
            reason = Reason.REVIVED  # An index row is deleted no earlier than the last reference.
        if kind_of(key) != DATA:
            self.unreadable.add(key)
            return None
        self.shards_with_placeholders.add(parse_prefix(key)[0])
        has_version = reason is Reason.UNREADABLE and len(reference.head) >= ROW_OVERHEAD_BYTES
        version = row_version(key, reference.head) if has_version else 0
        if not version:
            self.unknown_versions.add(parse_prefix(key)[0])
        return Placeholder(reason, b"", version).encode(len(reference.head) + reference.length)

    def _original(self, number: int) -> Path:
        files = self._source.directory / DATA_DATABASE / references.DIRECTORY
        return files / references.name_of(number)

    # Writing

    def put(self, key: bytes, value: bytes) -> None:
        self._write(key, value)

    def put_lazy(self, key: bytes, row: LazyRow) -> None:
        self._write(key, row)

    def delete(self, key: bytes) -> None:
        self._write(key, None)

    def writes(self) -> Sequence[LazyWrite]:
        """Return the writes that have yet to be stored, of which there are never any."""
        return ()

    def mark_unknown(self, key: bytes, reason: Reason) -> None:
        """Replace a data row, or its absence, with a placeholder."""
        row = self.get(key)
        known = placeholder_in(row) or Placeholder(reason, row or b"")
        self.shards_with_placeholders.add(parse_prefix(key)[0])
        self.put(key, known._replace(version=0).encode())

    async def pause(self) -> None:
        """Let the database store the writes so far, which bounds their memory."""
        backpressure = self._disk.backpressure
        await (asyncio.sleep(0) if backpressure is None else wait_shielded(backpressure))

    def _write(self, key: bytes, value: bytes | LazyRow | None) -> None:
        if self._has_gaps and self.gaps_in(key, key + b"\0"):
            self._written_in_gaps.add(key)
        self._disk.write([(self._prefix + key, value)])


def _index_key(file: int) -> bytes:
    is_batch = file >= references.BATCH_FLAG
    return (references.BATCH_INDEX_PREFIX if is_batch else references.INDEX_PREFIX) + file.to_bytes(
        8
    )
