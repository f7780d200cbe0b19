"""Atomic batches: several writes to one shard that are applied completely or not at all.

A batch is a single command in the Raft log, and uses one sequence number of one session. It has the
following properties:

1. *It is atomic in every observable state.* `StoreMachine._write_all` runs the writes on a private
   overlay and applies the overlay only after the last write has succeeded. The first rejection (a
   version mismatch, or an append beyond the size limit) discards the overlay and restores the
   shard's in-memory highest versions. The applied rows go into the disk batch of their log entry,
   along with the result recorded in the session. They are therefore persisted, snapshotted and
   replayed together.
2. *It stays atomic during shard migration.* Each applied row gets its change row in the same entry,
   and a replica serves change rows only from completely applied entries. A transfer in progress may
   contain half of a batch, but the destination does not serve the shard before `Install`, whose end
   position lies after the other half. A batch that is applied after the freeze changes nothing, not
   even its session (S9), so the new owner treats its retry as a new command.
3. *Its writes run in order.* Each write sees the earlier writes of the batch. Two appends to one
   key accumulate, and `if_version` is compared with the version that the batch has produced so far.
4. *It is applied at most once* (C3, C5). `SessionTable` identifies a batch by a digest of all its
   writes. A session stores only small results, whereas a batch returns one version per operation.
   These versions are kept in a separate row, which is written in the same disk batch as the
   session's row, migrates with the shard and is deleted with the session. A retry gets the original
   versions from that row, whichever group owns the shard by then.
5. *It is deterministic.* Rows are applied in the order in which the writes first touched them.

The state machine does not know the key-to-shard routing, so `ProposalFilter` checks that all keys
belong to one shard before the batch is proposed.

Each session has one results row under the prefix of the shard copy:

===========================  ======================================================================
`b` u64 session              format, then per applied batch: u64 seq, u16 count, u64 version, ...
===========================  ======================================================================

Applying a batch removes the records below its floor (the lowest sequence number that the client
still waits for). The row therefore never holds more batches than the session window.

The row changes with every batch and transaction but is rarely read. Like the session's own row
(`raft/host/sessions.py`), it is cached in decoded form and written as a *lazy row*, which is
encoded only on demand.
"""

from functools import cache
from struct import Struct
from typing import Final

from raft.ports import Reader, Rows
from shardkv.group.statemachine.rows import RowDamaged

_KIND: Final = b"b"
_FORMAT: Final = 1
_FORMAT_BYTE: Final = bytes([_FORMAT])
_SESSION: Final = Struct(">Q")
_HEAD: Final = Struct(">QH")
_HEAD_BYTES: Final = _HEAD.size
_VERSION_BYTES: Final = 8
_CACHED_MAX: Final = 64
"""Maximum number of sessions per shard copy whose batch results are cached in decoded form."""
_CACHED_RECORD_BYTES_MAX: Final = 512
"""A session is evicted from the cache when it records a result larger than this many bytes."""


class BatchResults:
    """The versions returned by the batches applied to one shard copy.

    All state is in the rows passed to each call. The in-memory cache relies on the same conditions
    as that of `SessionTable`: no other code changes these rows while the shard is served, and
    writes to them are never rolled back.

    Args:
        prefix: The row prefix of the shard copy.
    """

    __slots__ = ("_cached", "_prefix")

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._cached: dict[int, _SessionResults] = {}  # by session ID, oldest entry first

    def clear_cache(self) -> None:
        """Drop the cache, because the underlying rows may have been replaced."""
        self._cached.clear()

    def record(
        self, rows: Rows, session: int, seq: int, floor: int, versions: tuple[int, ...]
    ) -> None:
        """Record the versions returned by batch `seq` of a session.

        Args:
            floor: Records below this sequence number may be discarded. It must not exceed the
                session's own floor.
        """
        cached = self._cached.get(session) or self._load(rows, session)
        cached.raise_floor(floor)
        record = _record_struct(len(versions)).pack(seq, len(versions), *versions)
        cached.records[seq] = record
        rows.put_lazy(cached.key, _ResultsRow((*cached.records.values(),)))
        if len(record) > _CACHED_RECORD_BYTES_MAX:
            del self._cached[session]

    def lookup(self, rows: Reader, session: int, seq: int) -> tuple[int, ...]:
        """Return the versions recorded for batch `seq`, which the session must list as applied."""
        record = _read_records(self._key(session), rows).get(seq)
        assert record is not None, (
            f"session {session} applied batch {seq}, but its recorded versions are missing"
        )
        count = (len(record) - _HEAD_BYTES) // _VERSION_BYTES
        return _record_struct(count).unpack(record)[2:]

    def drop_session(self, rows: Rows, session: int) -> None:
        """Delete the batch results of an expired session."""
        self._cached.pop(session, None)
        key = self._key(session)
        if rows.get(key) is not None:
            rows.delete(key)

    def _key(self, session: int) -> bytes:
        return self._prefix + _KIND + _SESSION.pack(session)

    def _load(self, rows: Reader, session: int) -> "_SessionResults":
        key = self._key(session)
        if len(self._cached) >= _CACHED_MAX:
            del self._cached[next(iter(self._cached))]
        cached = self._cached[session] = _SessionResults(key, _read_records(key, rows))
        return cached


class _SessionResults:
    """A decoded results row: each batch's record by sequence number, in apply order."""

    __slots__ = ("floor", "key", "records")

    def __init__(self, key: bytes, records: dict[int, bytes]) -> None:
        self.key = key
        self.records = records
        self.floor = 0  # no record has a lower sequence number

    def raise_floor(self, floor: int) -> None:
        """Discard the records below `floor`."""
        if floor <= self.floor:
            return
        if floor - self.floor <= len(self.records):
            for seq in range(self.floor, floor):
                self.records.pop(seq, None)
        else:
            self.records = {seq: record for seq, record in self.records.items() if seq >= floor}
        self.floor = floor


class _ResultsRow:
    """The content of a results row after one batch; implements `raft.ports.LazyRow`."""

    __slots__ = ("_records",)

    def __init__(self, records: tuple[bytes, ...]) -> None:
        self._records = records

    def encode(self) -> bytes:
        return _FORMAT_BYTE + b"".join(self._records)


@cache
def _record_struct(versions: int) -> Struct:
    """Return the layout of a record that holds the given number of versions."""
    return Struct(f">QH{versions}Q")


def _read_records(key: bytes, rows: Reader) -> dict[int, bytes]:
    """Read a results row and return each batch's record by sequence number, in apply order."""
    row = rows.get(key)
    if row is None:
        return {}
    if row[:1] != _FORMAT_BYTE:
        raise RowDamaged(key, row)
    found = {}
    at, length = len(_FORMAT_BYTE), len(row)
    while at < length:
        if at + _HEAD_BYTES > length:
            raise RowDamaged(key, row)
        seq, count = _HEAD.unpack_from(row, at)
        end = at + _HEAD_BYTES + count * _VERSION_BYTES
        if end > length:
            raise RowDamaged(key, row)
        found[seq] = row[at:end]
        at = end
    return found
