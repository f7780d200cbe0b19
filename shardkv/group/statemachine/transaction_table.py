"""One shard's prepared parts, key locks and commit records, in memory and as rows.

`two_phase_commit.py` describes the protocol that uses them, and which locks conflict.

The rows are stored under the shard's prefix and migrate with it. Each row takes the lowest free
slot, so that deleted rows do not build up a long range of tombstones:

===============  ===================================================================================
`p` u16 slot     a prepared part: format, transaction ID, the session's floor in the home shard, the
                 checked keys, and [operation, key, value, version, ttl, due] for each write. The
                 format is 2 for a piece, which requires feature level 6, and otherwise 1. A part
                 that locks ranges has format 3, which requires level 8 and adds whether it is a
                 piece, and [lo, hi or nil] for each range. A wide part has format 4, which requires
                 level 9 and also adds the bitmap of its shards
`o` u16 slot     a commit record: format, transaction ID, the participant shards
===============  ===================================================================================
"""

from bisect import insort
from collections.abc import Mapping, Sequence
from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack

from raft.ports import Reader, Rows
from shardctrler.types import ShardId
from shardkv.common.limits import OUTCOMES_MAX, PARTS_MAX
from shardkv.common.types import SessionId
from shardkv.group.statemachine.rows import unpack_fields
from shardkv.protocol.command_codec import pack
from shardkv.protocol.commands import Addition, BatchWrite, Check, CheckKind, Op, TransactionId
from shardkv.protocol.range_checks import KEYS_END, Span, checked_spans, is_covered

_COMMIT_RECORDS: Final = b"o"
PARTS: Final = b"p"
_END: Final = b"q"
_SLOT: Final = Struct(">H")
_FORMAT: Final = 1
_PIECE_FORMAT: Final = 2
_RANGES_FORMAT: Final = 3
_WIDE_FORMAT: Final = 4
_PART_FIELDS: Final = ((_FORMAT, 4), (_PIECE_FORMAT, 4), (_RANGES_FORMAT, 6), (_WIDE_FORMAT, 7))
_COMMIT_RECORD_FIELDS: Final = ((_FORMAT, 2),)
_RANGE: Final = CheckKind.RANGE
CACHED_BYTES_MAX: Final = 1024
"""Maximum total size of the keys and values of a part that is cached in memory."""
CACHED_KEYS_MAX: Final = 32
"""Maximum number of keys in a cached part. Each takes far more memory than a short key's bytes."""


KEEP_TTL: Final = -1
"""The `ttl` of a write that keeps the key's existing deadline. Requires feature level 4."""


class PreparedWrite(NamedTuple):
    """A pending write with its assigned version. An addition has been converted to a put."""

    op: Op
    key: bytes
    value: bytes
    version: int
    ttl: int = 0
    """The TTL in milliseconds, 0 for no TTL, or `KEEP_TTL` to keep the existing deadline."""
    due: int = 0
    """The earliest deadline on the shard's clock: the time of the `Prepare` plus the TTL."""


class PreparedPart(NamedTuple):
    """A participant's prepared share of a transaction.

    It is also a `raft.ports.LazyRow`, because a part is usually finished before its row has to be
    written to the database.
    """

    id: TransactionId
    home_floor: int
    checked: tuple[bytes, ...]
    writes: tuple[PreparedWrite, ...]
    is_piece: bool = False
    ranges: tuple[Span, ...] = ()
    """The ranges that it has checked."""
    shards: bytes = b""
    """If it is wide, the bitmap of the shards in which it locks them (`wide_locks.py`)."""

    def encode(self) -> bytes:
        return encode_part(self)


class TransactionTable:
    """The prepared parts, commit records and key locks of one shard copy.

    The in-memory state mirrors the rows while the shard is served.
    """

    __slots__ = (
        "_cached_parts",
        "_commit_slots",
        "_entry_locks",
        "_part_slots",
        "_prefix",
        "_read_locks",
        "commit_records",
        "parts",
        "pieces",
        "range_locks",
        "with_ttl",
        "write_locks",
    )

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._clear()

    def _clear(self) -> None:
        self.parts: dict[TransactionId, int] = {}
        """The prepared transactions, each with the floor of its session in the home shard."""
        self.pieces: dict[TransactionId, list[tuple[bytes, int]]] = {}
        """The prepared large transactions, with the smallest key and the slot of each piece."""
        self.with_ttl: set[TransactionId] = set()
        """The prepared transactions that set a TTL on some key."""
        self._cached_parts: dict[TransactionId, PreparedPart] = {}  # cache of the small parts
        self.commit_records: dict[TransactionId, tuple[ShardId, ...]] = {}
        """The commit records, each with its participant shards."""
        self.write_locks: dict[bytes, TransactionId] = {}
        """The write-locked keys and entries, each with the transaction that will write it."""
        self.range_locks: list[tuple[TransactionId, bytes, bytes]] = []
        """The locked ranges, each as its transaction and its bounds (`range_checks.py`)."""
        self._read_locks: dict[bytes, int] = {}  # key -> number of parts that read-lock it
        self._entry_locks: dict[bytes, Sequence[bytes]] = {}  # record -> its write-locked entries
        self._part_slots = _SlotAllocator()
        self._commit_slots = _SlotAllocator()

    def load(self, rows: Reader) -> None:
        """Rebuild the table from the rows when the group starts serving the shard.

        Raises:
            RowDamaged: A row is malformed.
        """
        self._clear()
        for key, row in rows.range(self._prefix + _COMMIT_RECORDS, self._prefix + _END):
            kind = key[len(self._prefix) : len(self._prefix) + 1]
            slot = _SLOT.unpack(key[len(self._prefix) + 1 :])[0]
            if kind == PARTS:
                part = decode_part(key, row)
                if part.is_piece:
                    self._part_slots.used.add(slot)
                    self._add_piece(part, slot)
                else:
                    self._part_slots.assign(part.id, slot)
                self._lock(part)
            else:
                id_, participants = decode_commit_record(key, row)
                self._commit_slots.assign(id_, slot)
                self.commit_records[id_] = participants

    # Locks

    @property
    def has_locks(self) -> bool:
        """Whether anything is locked, by a part of this shard or by a wide part of another."""
        return bool(self.parts or self.range_locks)

    def is_locked(self, key: bytes) -> bool:
        """Return whether the key is locked, so that a write to it must wait."""
        return key in self.write_locks or key in self._read_locks or self.is_range_locked(key)

    def is_range_locked(self, key: bytes, own: TransactionId | None = None) -> bool:
        """Return whether a transaction other than `own` has locked a range with this key (R4)."""
        for id_, lo, hi in self.range_locks:
            if lo <= key < hi and id_ != own:
                return is_covered(key)
        return False

    def has_range_lock_on(self, spans: Sequence[Span], own: TransactionId | None) -> bool:
        """Return whether a transaction other than `own` has locked a part of these ranges."""
        return any(
            lo < end and start < hi and id_ != own
            for id_, lo, hi in self.range_locks
            for start, end in spans
        )

    def has_write_lock_in(self, spans: Sequence[Span], own: TransactionId | None) -> bool:
        """Return whether a transaction other than `own` will write in these ranges (R3)."""
        return any(
            lo <= key < hi and id_ != own and is_covered(key)
            for lo, hi in spans
            for key, id_ in self.write_locks.items()
        )

    def has_conflict(
        self,
        checks: Sequence[Check],
        writes: Sequence[BatchWrite | Addition],
        own: TransactionId | None = None,
    ) -> bool:
        """Return whether a transaction's checks or writes conflict with the locks held here.

        Args:
            own: The transaction's ID, if the shard may hold other pieces of it.
        """
        if not (self.parts or self.range_locks):
            return False
        written, checked = self.write_locks, self._read_locks
        return bool(
            [check for check in checks if check.key in written and check.kind is not _RANGE]
            or [write for write in writes if write.key in written or write.key in checked]
            or (
                self.range_locks
                and [each for each in writes if self.is_range_locked(each.key, own)]
            )
            or (written and checks and self.has_write_lock_in(checked_spans(checks), own))
        )

    def _lock(self, part: PreparedPart) -> None:
        self.parts[part.id] = part.home_floor
        for write in part.writes:
            self.write_locks[write.key] = part.id
            if write.ttl > 0:
                self.with_ttl.add(part.id)
        for key in part.checked:
            self._read_locks[key] = self._read_locks.get(key, 0) + 1
        for lo, hi in part.ranges:
            self.range_locks.append((part.id, lo, hi))

    def lock_entries(self, part: PreparedPart, entries: Mapping[bytes, Sequence[bytes]]) -> None:
        """Write-lock the entries of a part's records, in place of those that it locked before."""
        for key in {write.key: None for write in part.writes}:
            outdated = self._entry_locks.pop(key, ())
            locked = entries.get(key, ())
            if locked:
                self._entry_locks[key] = locked
            for entry in locked:
                self.write_locks[entry] = part.id
            for entry in outdated:
                if entry not in locked:
                    del self.write_locks[entry]

    # Prepared parts

    def stored_parts(self, rows: Reader) -> list[PreparedPart]:
        """Return all parts and pieces."""
        found = rows.range(self._prefix + PARTS, self._prefix + _END) if self.parts else ()
        return [decode_part(key, row) for key, row in found]

    def can_add_part(self, id_: TransactionId, is_piece: bool) -> bool:
        """Return whether the shard can hold another part. Only pieces may share an ID."""
        if id_ in self.parts and not (is_piece and id_ in self.pieces):
            return False
        return len(self._part_slots.used) < PARTS_MAX

    def add_part(self, rows: Rows, part: PreparedPart) -> None:
        """Store a part and lock its keys. The caller must have checked for lock conflicts."""
        if part.is_piece:
            slot = self._part_slots.allocate_any()
            self._add_piece(part, slot)
        else:
            slot = self._part_slots.allocate(part.id)
        key = self._prefix + PARTS + _SLOT.pack(slot)
        if not part.is_piece and _is_small(part):
            self._cached_parts[part.id] = part
            rows.put_lazy(key, part)
        else:
            rows.put(key, encode_part(part))
        self._lock(part)

    def _add_piece(self, piece: PreparedPart, slot: int) -> None:
        # No two pieces share a key, whereas the start of a range may be a key of another piece.
        smallest = min([*piece.checked, *[write.key for write in piece.writes]], default=b"")
        insort(self.pieces.setdefault(piece.id, []), (smallest, slot))

    def pop_part(self, rows: Rows, id_: TransactionId) -> PreparedPart | None:
        """Remove a transaction's part or next piece, unlock its keys, and return it or None."""
        if id_ not in self.parts:
            return None
        pieces = self.pieces.get(id_) if self.pieces else None
        slot = self._part_slots.release(pieces.pop(0)[1]) if pieces else self._part_slots.free(id_)
        key = self._prefix + PARTS + _SLOT.pack(slot)
        part = self._cached_parts.pop(id_, None) or decode_part(key, rows.get(key) or b"")
        rows.delete(key)
        if not pieces:
            del self.parts[id_]
            self.with_ttl.discard(id_)
            if pieces is not None:
                del self.pieces[id_]
        for write in part.writes:
            self.write_locks.pop(write.key, None)
        if self._entry_locks:
            self.lock_entries(part, {})
        for checked in part.checked:
            self._read_locks[checked] -= 1
            if not self._read_locks[checked]:
                del self._read_locks[checked]
        for lo, hi in part.ranges:
            self.range_locks.remove((id_, lo, hi))
        return part

    # Commit records

    @property
    def can_record_commit(self) -> bool:
        """Whether the shard can store another commit record."""
        return len(self.commit_records) < OUTCOMES_MAX

    def record_commit(
        self, rows: Rows, id_: TransactionId, participants: tuple[ShardId, ...]
    ) -> None:
        """Store the commit record of a transaction that is prepared in `participants`."""
        slot = self._commit_slots.allocate(id_)
        key = self._prefix + _COMMIT_RECORDS + _SLOT.pack(slot)
        rows.put(key, encode_commit_record(id_, participants))
        self.commit_records[id_] = participants

    def forget_commit(self, rows: Rows, id_: TransactionId) -> None:
        """Delete a commit record, if it exists, after every participant has finished."""
        if self.commit_records.pop(id_, None) is not None:
            rows.delete(self._prefix + _COMMIT_RECORDS + _SLOT.pack(self._commit_slots.free(id_)))


class _SlotAllocator:
    """Assigns each transaction the lowest free slot, identically on every replica."""

    __slots__ = ("_by_txn", "_lowest_free", "used")

    def __init__(self) -> None:
        self._by_txn: dict[TransactionId, int] = {}
        self.used: set[int] = set()
        self._lowest_free = 0  # no slot below it is free

    def assign(self, id_: TransactionId, slot: int) -> None:
        self._by_txn[id_] = slot
        self.used.add(slot)

    def allocate(self, id_: TransactionId) -> int:
        slot = self._by_txn[id_] = self.allocate_any()
        return slot

    def allocate_any(self) -> int:
        """Take a slot that the caller keeps track of and passes to `release`."""
        while self._lowest_free in self.used:
            self._lowest_free += 1
        self.used.add(self._lowest_free)
        return self._lowest_free

    def free(self, id_: TransactionId) -> int:
        return self.release(self._by_txn.pop(id_))

    def release(self, slot: int) -> int:
        self.used.remove(slot)
        self._lowest_free = min(self._lowest_free, slot)
        return slot


def _is_small(part: PreparedPart) -> bool:
    """Return whether a part is small enough to cache. A shard holds up to `PARTS_MAX`."""
    if len(part.checked) + len(part.writes) + len(part.ranges) > CACHED_KEYS_MAX:
        return False
    left = CACHED_BYTES_MAX
    for key in part.checked:
        left -= len(key)
    for write in part.writes:
        left -= len(write.key) + len(write.value)
    for lo, hi in part.ranges:
        left -= len(lo) + len(hi)
    return left >= 0


def encode_part(part: PreparedPart) -> bytes:
    if not part.ranges:
        return msgpack.packb((_PIECE_FORMAT if part.is_piece else _FORMAT, *part[:4]))
    ranges = [(lo, None if hi == KEYS_END else hi) for lo, hi in part.ranges]
    if part.shards:
        return msgpack.packb((_WIDE_FORMAT, *part[:5], ranges, part.shards))
    return msgpack.packb((_RANGES_FORMAT, *part[:5], ranges))


def decode_part(key: bytes, row: bytes) -> PreparedPart:
    version, id_, home_floor, checked, writes, *more = unpack_fields(key, row, _PART_FIELDS)
    prepared = [PreparedWrite(Op(op), *rest) for op, *rest in writes]
    is_piece, bounds, *shards = more or (version == _PIECE_FORMAT, ())
    ranges = tuple([(lo, KEYS_END if hi is None else hi) for lo, hi in bounds])
    return PreparedPart(
        _decode_id(id_), home_floor, tuple(checked), tuple(prepared), is_piece, ranges, *shards
    )


def encode_commit_record(id_: TransactionId, participants: tuple[ShardId, ...]) -> bytes:
    return pack((_FORMAT, id_, participants))


def decode_commit_record(key: bytes, row: bytes) -> tuple[TransactionId, tuple[ShardId, ...]]:
    _, id_, participants = unpack_fields(key, row, _COMMIT_RECORD_FIELDS)
    return _decode_id(id_), tuple(participants)


def _decode_id(fields: list[Any]) -> TransactionId:
    home, session, seq = fields
    return TransactionId(ShardId(home), SessionId(session), seq)
