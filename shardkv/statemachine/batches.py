"""Batches: several writes to keys of one shard, all of them done or none (pure).

A batch is one command of its shard's log, with one sequence of one session. What must hold, and why
it does:

1. *All or nothing, in every state that anybody can see.* The machine does the writes on rows that
   nobody else sees (`StoreMachine._write_all`), and hands those rows on only when the last write is
   done. The first refusal (a version, an append past the limit) drops them all, and puts back the
   shard's highest versions in memory. Rows that are handed on go into the disk batch of their
   entry, with the session's answer. So they are durable, in snapshots and replayed together or not
   at all.
2. *Also while the shard moves.* Each row that is handed on has its change row in the same entry,
   and a replica that gives out change rows sees whole entries only. A copy under way may have one
   half of a batch, as it may have half of anything. But nobody serves that copy before its
   `Install`, and the end that this names lies behind the other half. A batch that is applied after
   the freeze touches nothing, not even its session (S9), so it is fresh where the shard goes.
3. *In order.* A write sees those before it: two appends to one key build on each other, and an
   `if_version` is compared with the version that the batch itself has made by then.
4. *Once* (C3, C5). `SessionTable` knows a batch by one digest of all its writes. An answer in a
   session is small, but a batch is answered with a version for each operation. So these versions
   lie in a row beside the session's, which is written in the same batch, moves with the shard, and
   is forgotten with the session. A repetition is answered from that row, with the same versions,
   wherever the shard is by then.
5. *Alike everywhere.* Rows are handed on in the order in which the writes first touched them.

That all keys lie in one shard is checked at the door (`GroupServer`), since state machines do not
know the routing.

The row of a session's batches, under the prefix of the copy:

===========================  ======================================================================
`b` u64 session              format, then of each batch done: u64 seq, u16 count, u64 version, ...
===========================  ======================================================================

When a batch is done, what lies below its floor is taken out of the row. So the row never holds more
batches than a session's window.

It changes with every batch, and with every transaction, and is next to never read. So it is kept
decoded, and given on as a *late row*, as the session's own is (`raft/host/sessions.py`).
"""

from functools import cache
from struct import Struct
from typing import Final

from raft.ports import Reader, Rows
from shardkv.statemachine.rows import RowDamaged

_KIND: Final = b"b"
_FORMAT: Final = 1
_FORMAT_BYTE: Final = bytes([_FORMAT])
_SESSION: Final = Struct(">Q")
_HEAD: Final = Struct(">QH")
_HEAD_BYTES: Final = _HEAD.size
_VERSION_BYTES: Final = 8
_CACHED_MAX: Final = 64
"""Sessions of one copy whose batches are kept decoded ..."""
_CACHED_RECORD_BYTES_MAX: Final = 512
"""... while none of these was answered with more."""


class BatchAnswers:
    """The versions that the batches of one copy were answered with.

    Everything is in the rows that each call is given. What is kept beside them is a mirror, under
    the same terms as that of a `SessionTable`: nobody else changes these rows while the shard is
    served, and what was written is never thrown away.

    Args:
        prefix: Of the shard's copy.
    """

    __slots__ = ("_cached", "_prefix")

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._cached: dict[int, _Session] = {}  # by number, the longest known first

    def reload(self) -> None:
        """The rows may be others now: read them anew."""
        self._cached.clear()

    def remember(
        self, rows: Rows, session: int, seq: int, floor: int, versions: tuple[int, ...]
    ) -> None:
        """Write down the versions that batch `seq` of a session is answered with.

        Args:
            floor: Batches below it may be forgotten; at most the session's own floor.
        """
        known = self._cached.get(session) or self._load(rows, session)
        known.raise_floor(floor)
        record = _record(len(versions)).pack(seq, len(versions), *versions)
        known.records[seq] = record
        rows.put_late(known.key, _Row((*known.records.values(),)))
        if len(record) > _CACHED_RECORD_BYTES_MAX:
            del self._cached[session]

    def recall(self, rows: Reader, session: int, seq: int) -> tuple[int, ...]:
        """The versions that batch `seq` was answered with. The session must have recorded that it
        was done."""
        record = _records(self._key(session), rows).get(seq)
        assert record is not None, (
            f"session {session} applied batch {seq}, but its recorded versions are missing"
        )
        count = (len(record) - _HEAD_BYTES) // _VERSION_BYTES
        return _record(count).unpack(record)[2:]

    def forget(self, rows: Rows, session: int) -> None:
        """Forget the answers of a session's batches: the session is gone."""
        self._cached.pop(session, None)
        key = self._key(session)
        if rows.get(key) is not None:
            rows.delete(key)

    def _key(self, session: int) -> bytes:
        return self._prefix + _KIND + _SESSION.pack(session)

    def _load(self, rows: Reader, session: int) -> "_Session":
        key = self._key(session)
        if len(self._cached) >= _CACHED_MAX:
            del self._cached[next(iter(self._cached))]
        known = self._cached[session] = _Session(key, _records(key, rows))
        return known


class _Session:
    """A session's row, decoded: the record of each batch by its sequence, in the order in which
    they were done."""

    __slots__ = ("floor", "key", "records")

    def __init__(self, key: bytes, records: dict[int, bytes]) -> None:
        self.key = key
        self.records = records
        self.floor = 0  # no record is below it

    def raise_floor(self, floor: int) -> None:
        """Forget what lies below it."""
        if floor <= self.floor:
            return
        if floor - self.floor <= len(self.records):
            for seq in range(self.floor, floor):
                self.records.pop(seq, None)
        else:
            self.records = {seq: record for seq, record in self.records.items() if seq >= floor}
        self.floor = floor


class _Row:
    """What a session's row says after one batch; see `raft.ports.LateRow`."""

    __slots__ = ("_records",)

    def __init__(self, records: tuple[bytes, ...]) -> None:
        self._records = records

    def encode(self) -> bytes:
        return _FORMAT_BYTE + b"".join(self._records)


@cache
def _record(versions: int) -> Struct:
    """Of a batch that was answered with so many."""
    return Struct(f">QH{versions}Q")


def _records(key: bytes, rows: Reader) -> dict[int, bytes]:
    """Each batch's record by its sequence, in the order in which they were done."""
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
