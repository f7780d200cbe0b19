"""Reads the Raft logs of a stopped node, and continues past entries that cannot be read.

`LogStore` rejects such a log, as it must for a node that is going to vote.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raft.disk import records
from raft.disk.large_values.references import (
    DIRECTORY,
    REFERENCE_PREFIX,
    ValueDamaged,
    decode_reference,
    name_of,
    read_content,
    read_range,
)
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_files import truncate_torn_tail
from raft.disk.leveldb_opening import open_database
from raft.disk.leveldb_options import LOG_OPTIONS
from raft.disk.leveldb_rows import rows_from
from raft.disk.process import is_damage
from raft.disk.records import LogStart, ReplicaRecord, entry_key, group_key
from raft.disk.table_gaps import TableGaps
from raft.errors import DataUnusable
from raft.types import ZERO, Entry, EntryId, EntryKind, GroupId, Index, SnapshotMeta, Term
from shardkv.group.statemachine.rows import after_prefix

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB

_ENTRY_HEAD_BYTES: Final = len(
    records.encode_entry(Entry(Index(0), Term(0), EntryKind.COMMAND, b""), b"")
)


class LostEntry(NamedTuple):
    """An entry that failed verification."""

    at: Index
    remains: bytes
    """The damaged data, or b"" if there is none. It can only suggest which keys were written."""


class StoppedLog:
    """The scratch copy of a log database. Value files are read from the original."""

    def __init__(self, copy: Path, original: Path, gaps: TableGaps) -> None:
        self.gaps: Final = gaps
        self.has_damaged_wal = False
        self._files = original / DIRECTORY
        self._db = self._open(copy)

    def _open(self, copy: Path) -> "DB":
        try:
            try:
                return open_database(copy, LOG_OPTIONS, create=False)
            except binding().CorruptionError as damage:
                with truncate_torn_tail(copy, damage):
                    return open_database(copy, LOG_OPTIONS, create=False)
        except binding().CorruptionError:
            self.has_damaged_wal = True
            # LevelDB now skips the damaged records, and `entries` finds which ones are missing.
            return binding().open_database(str(copy), paranoid_checks=False)

    def close(self) -> None:
        self._db.close()

    def get(self, key: bytes) -> bytes | None:
        found: bytes | None = self._db.get(key, None, verify_checksums=True)
        return found

    def rows(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with this prefix as they are stored."""
        with closing(self._db.raw_iterator(verify_checksums=True, fill_cache=False)) as raw:
            yield from rows_from(raw, prefix, after_prefix(prefix))

    def replicas(self) -> dict[GroupId, ReplicaRecord]:
        found = [records.decode_replica(key, raw) for key, raw in self.rows(records.REPLICA)]
        return {record.gid: record for record in found}

    def start(self, gid: GroupId) -> LogStart:
        """Return where a log starts. If that is lost, `entries` looks for every index."""
        raw = self.get(group_key(records.START, gid))
        return LogStart(SnapshotMeta(ZERO), b"") if raw is None else records.decode_start(gid, raw)

    def last(self, gid: GroupId) -> EntryId:
        raw = self.get(group_key(records.TAIL, gid))
        return ZERO if raw is None else records.decode_tail(gid, raw).last

    def has_end(self, gid: GroupId) -> bool:
        """Return whether `last` is known to be the end of the log."""
        key = group_key(records.TAIL, gid)
        return self.get(key) is not None and not self.gaps.is_in_doubt(key)

    def entries(self, gid: GroupId, after: int) -> Iterator[Entry | LostEntry]:
        """Yield every entry from index `after + 1`, or from the start of the log, to its end."""
        start = self.start(gid)
        first = start.meta.last.index + 1
        chain = start.chain if start.chain and after < first else None
        for index in map(Index, range(max(after + 1, first), self.last(gid).index + 1)):
            entry, chain = self._read(gid, index, chain)
            yield entry

    def _read(
        self, gid: GroupId, index: Index, previous: bytes | None
    ) -> tuple[Entry | LostEntry, bytes | None]:
        """Return an entry and its chain value. Without `previous`, only checksums protect it."""
        raw = self.get(entry_key(gid, index))
        if raw is None:
            return LostEntry(index, b""), None
        if raw.startswith(REFERENCE_PREFIX):
            reference = decode_reference(raw)
            file = self._files / name_of(reference.file)
            try:
                raw = reference.head + read_content(file, reference)
            except ValueDamaged as damage:
                if not is_damage(damage.__cause__):
                    raise DataUnusable(str(damage)) from damage
                is_readable = damage.__cause__ is None
                content = (
                    read_range(file, reference.begin, reference.length) if is_readable else b""
                )
                remains = (reference.head + content).ljust(reference.length, b"\0")
                return LostEntry(index, remains[_ENTRY_HEAD_BYTES:] if content else b""), None
        if previous is None:
            term, chain = records.peek_entry(gid, index, raw)
            return Entry(index, term, records.KINDS[raw[1]], raw[_ENTRY_HEAD_BYTES:]), chain
        try:
            return records.decode_entry(gid, index, raw, previous)
        except DataUnusable:
            if raw[0] > records.LARGE_ENTRY:  # It is not damaged, but from a newer version.
                raise
            return LostEntry(index, raw[_ENTRY_HEAD_BYTES:]), None
