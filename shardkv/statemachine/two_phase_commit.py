"""Transactions over several groups: what each shard keeps until they are finished (pure).

A client moves 5 from `a` to `b`, and other groups have them. One shard, the *home*, decides:

1. `Prepare` to the shard of `a`: it checks the key, locks it, and keeps the write as a **part**.
2. `Commit` to the home, the shard of `b`: it does its own share, and notes an **outcome**. At this
   entry the transaction happens.
3. `Finish` to the shard of `a`: it writes, and unlocks the key. Then `Forget` to the home.

If the client dies, the leader of a shard with a part asks the home by `Settle`, and then sends the
`Finish`. What must hold, and why it does:

1. *One decision.* Whether a transaction was done is what its home's session answered first under
   the number of its `Commit`. Sessions answer a number once, wherever the shard is. `Settle` uses
   the same number: if no `Commit` was applied, it records a refusal there, and a late `Commit`
   hears that. If the number is forgotten, no `Commit` can be applied any more. If one was, the
   outcome says so: it stays until each part is finished (`Forget`), and does not go with a session.
2. *All or nothing.* A client sends `Commit` only after an OK of each `Prepare`. A part goes only by
   a `Finish` that says what the home said. So at the `Commit` all parts are there, and each is done
   once. A `Finish` that comes again finds none.
3. *At one instant*, that of the `Commit`. From before it until the `Finish` no other command
   changes a key that a part checked or writes, and no read is shown one that it writes. So all
   checks are true at that instant, and nobody can tell that some writes came later.
4. *No deadlock.* Whoever meets a lock and holds none is told to ask later (`LOCKED`), and nothing
   is recorded. Who may hold some, a `Prepare` or a `Commit` with parts elsewhere, is refused for
   good (`TAKEN`), and its client lets everything go.
5. *Versions rise.* A part has the versions of its writes from the beginning. Its keys are locked,
   so none gets another one meanwhile; the shard's highest versions are stored with the part.
6. *After a loss.* A home that lost its newest entries may have lost a `Settle`, and would do the
   late `Commit` whose parts are gone. All session numbers skip 2^32 then. So whatever decides is
   refused to a session from before that, unless it was answered already.

=========================  =========  ============  ===================  ===================
a part has locked the key  get, list  write, expiry  another's check      another's write
=========================  =========  ============  ===================  ===================
READ: it was checked       pass       wait          passes               is refused
WRITE: it will be written  wait       wait          is refused           is refused
=========================  =========  ============  ===================  ===================

Rows below the shard's prefix, which move with it. The lowest free slot is taken, so that no long
range of deleted rows grows:

===============  ===================================================================================
`p` u16 slot     a part: format, its id, the home's floor, keys checked, [operation, key, value,
                 version, ttl, due] of each write
`o` u16 slot     an outcome: format, its id, the other shards that still have a part of it
===============  ===================================================================================
"""

from collections.abc import Callable, Iterable
from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack

from raft.ports import Reader, Rows
from shardctrler.types import ShardId
from shardkv.limits import OUTCOMES_MAX, PARTS_MAX
from shardkv.protocol.commands import Addition, BatchWrite, Check, Op, TransactionId
from shardkv.statemachine.rows import RowDamaged
from shardkv.types import SessionId

_OUTCOMES: Final = b"o"
_PARTS: Final = b"p"
_END: Final = b"q"
_SLOT: Final = Struct(">H")
_FORMAT: Final = 1
CACHED_BYTES_MAX: Final = 1024
"""Of a part's keys and values, where it is held in memory beside its row ..."""
CACHED_KEYS_MAX: Final = 32
"""... and has no more keys: each takes far more than a short key's bytes."""
_pack: Final[Callable[[Any], bytes]] = msgpack.Packer().pack


KEEPS: Final = -1
"""Only in groups of level 4."""


class PreparedWrite(NamedTuple):
    """A write of a part, with the version that its key will have. An addition is a put by then."""

    op: Op
    key: bytes
    value: bytes
    version: int
    ttl: int = 0
    """In ms; 0: the key stays; `KEEPS`: it ends when it would have."""
    due: int = 0
    """When it ends at the earliest, by the shard's clock: a ttl from the `Prepare` on."""


class PreparedPart(NamedTuple):
    """A part as it is kept; also its row, as a `raft.ports.LateRow`: as a rule it is gone before
    the database is told of it."""

    id: TransactionId
    home_floor: int
    checked: tuple[bytes, ...]
    writes: tuple[PreparedWrite, ...]

    def encode(self) -> bytes:
        return encode_part(self)


class TransactionTable:
    """The parts and outcomes of one copy of a shard, and the keys that are locked: a mirror of
    their rows, while the shard is served."""

    __slots__ = (
        "_checked",
        "_kept",
        "_outcome_slots",
        "_part_slots",
        "_prefix",
        "ending",
        "outcomes",
        "parts",
        "written",
    )

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._clear()

    def _clear(self) -> None:
        self.parts: dict[TransactionId, int] = {}
        """Each with the floor of its client's session in the home."""
        self.ending: set[TransactionId] = set()
        """Those of which a write gives its key a ttl."""
        self._kept: dict[TransactionId, PreparedPart] = {}  # those that are small
        self.outcomes: dict[TransactionId, tuple[ShardId, ...]] = {}
        """Each with the other shards that had a part."""
        self.written: dict[bytes, None] = {}
        """Keys that are locked for WRITE."""
        self._checked: dict[bytes, int] = {}  # keys locked for READ, and by how many parts
        self._part_slots = _Slots()
        self._outcome_slots = _Slots()

    def load(self, rows: Reader) -> None:
        """Read it from the rows: the shard is served from here on. Raises RowDamaged."""
        self._clear()
        for key, row in rows.range(self._prefix + _OUTCOMES, self._prefix + _END):
            kind = key[len(self._prefix) : len(self._prefix) + 1]
            slot = _SLOT.unpack(key[len(self._prefix) + 1 :])[0]
            if kind == _PARTS:
                part = decode_part(key, row)
                self._part_slots.put(part.id, slot)
                self._lock(part)
            else:
                id_, others = decode_outcome(key, row)
                self._outcome_slots.put(id_, slot)
                self.outcomes[id_] = others

    # Locks

    def locks(self, key: bytes) -> bool:
        """Whether a write to the key has to wait."""
        return key in self.written or key in self._checked

    def excludes(self, checks: Iterable[Check], writes: Iterable[BatchWrite | Addition]) -> bool:
        """Whether a part has locked a key that another transaction checks or writes."""
        if not self.parts:
            return False
        written, checked = self.written, self._checked
        return bool(
            [check for check in checks if check.key in written]
            or [write for write in writes if write.key in written or write.key in checked]
        )

    def _lock(self, part: PreparedPart) -> None:
        self.parts[part.id] = part.home_floor
        for write in part.writes:
            self.written[write.key] = None
            if write.ttl > 0:
                self.ending.add(part.id)
        for key in part.checked:
            self._checked[key] = self._checked.get(key, 0) + 1

    # Parts

    @property
    def has_room(self) -> bool:
        """Whether the shard takes another part."""
        return len(self.parts) < PARTS_MAX

    def keep(self, rows: Rows, part: PreparedPart) -> None:
        """Keep a part, and lock its keys. None of them is locked in a way that excludes it."""
        key = self._prefix + _PARTS + _SLOT.pack(self._part_slots.take(part.id))
        if _is_small(part):
            self._kept[part.id] = part
            rows.put_late(key, part)
        else:
            rows.put(key, encode_part(part))
        self._lock(part)

    def take(self, rows: Rows, id_: TransactionId) -> PreparedPart | None:
        """Take the part of a transaction out, and unlock its keys; None: there is none."""
        if id_ not in self.parts:
            return None
        key = self._prefix + _PARTS + _SLOT.pack(self._part_slots.free(id_))
        part = self._kept.pop(id_, None) or decode_part(key, rows.get(key) or b"")
        rows.delete(key)
        del self.parts[id_]
        self.ending.discard(id_)
        for write in part.writes:
            self.written.pop(write.key, None)
        for checked in part.checked:
            self._checked[checked] -= 1
            if not self._checked[checked]:
                del self._checked[checked]
        return part

    # Outcomes

    @property
    def may_decide(self) -> bool:
        """Whether the shard takes another outcome."""
        return len(self.outcomes) < OUTCOMES_MAX

    def decide(self, rows: Rows, id_: TransactionId, others: tuple[ShardId, ...]) -> None:
        """Note that a transaction was done, of which other shards have parts."""
        slot = self._outcome_slots.take(id_)
        rows.put(self._prefix + _OUTCOMES + _SLOT.pack(slot), encode_outcome(id_, others))
        self.outcomes[id_] = others

    def forget(self, rows: Rows, id_: TransactionId) -> None:
        """No shard has a part of it any more; nothing happens where that was known."""
        if self.outcomes.pop(id_, None) is not None:
            rows.delete(self._prefix + _OUTCOMES + _SLOT.pack(self._outcome_slots.free(id_)))


class _Slots:
    """Which slot each transaction has. The lowest free one is given, on every replica alike."""

    __slots__ = ("_low", "_of", "_taken")

    def __init__(self) -> None:
        self._of: dict[TransactionId, int] = {}
        self._taken: set[int] = set()
        self._low = 0  # no slot below it is free

    def put(self, id_: TransactionId, slot: int) -> None:
        self._of[id_] = slot
        self._taken.add(slot)

    def take(self, id_: TransactionId) -> int:
        while self._low in self._taken:
            self._low += 1
        self.put(id_, self._low)
        return self._low

    def free(self, id_: TransactionId) -> int:
        slot = self._of.pop(id_)
        self._taken.remove(slot)
        self._low = min(self._low, slot)
        return slot


def _is_small(part: PreparedPart) -> bool:
    """Whether a part may stay in memory: a shard has up to `PARTS_MAX` of them."""
    if len(part.checked) + len(part.writes) > CACHED_KEYS_MAX:
        return False
    left = CACHED_BYTES_MAX
    for key in part.checked:
        left -= len(key)
    for write in part.writes:
        left -= len(write.key) + len(write.value)
    return left >= 0


def encode_part(part: PreparedPart) -> bytes:
    return msgpack.packb((_FORMAT, *part))


def decode_part(key: bytes, row: bytes) -> PreparedPart:
    id_, home_floor, checked, writes = _fields(key, row, 4)
    kept = [PreparedWrite(Op(fields[0]), *fields[1:]) for fields in writes]
    return PreparedPart(_id(id_), home_floor, tuple(checked), tuple(kept))


def encode_outcome(id_: TransactionId, others: tuple[ShardId, ...]) -> bytes:
    return _pack((_FORMAT, id_, others))


def decode_outcome(key: bytes, row: bytes) -> tuple[TransactionId, tuple[ShardId, ...]]:
    id_, others = _fields(key, row, 2)
    return _id(id_), tuple(others)


def _id(fields: list[Any]) -> TransactionId:
    home, session, seq = fields
    return TransactionId(ShardId(home), SessionId(session), seq)


def _fields(key: bytes, row: bytes, count: int) -> list[Any]:
    """What stands behind the format; the rest is as this version wrote it. Raises RowDamaged."""
    if not row:
        raise RowDamaged(key, row)
    fields = msgpack.unpackb(row)
    if type(fields) is not list or fields[0] != _FORMAT or len(fields) != 1 + count:
        raise RowDamaged(key, row)
    return fields[1:]
