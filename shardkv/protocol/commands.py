"""The commands in a group's Raft log: client writes, configuration changes and migration steps.

This module defines what the commands mean, and the limits that both clients and servers check.
`command_codec.py` encodes and decodes them.
"""

from collections.abc import Sequence
from enum import IntEnum
from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple

from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import (
    BATCH_BYTES_MAX,
    BATCH_OPERATIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    KEY_BYTES_MIN,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from shardkv.common.types import KeyVersion, SessionId, TransferId
from shardkv.errors import (
    BatchCount,
    BatchTooLong,
    KeyEmpty,
    KeyTooLong,
    ShardKVError,
    TransactionCount,
    TransactionTooLong,
    TtlOutOfRange,
    ValueTooLong,
    VersionOutOfRange,
)
from shardkv.protocol.files import INDEX_ROWS

# The command formats that other modules refer to. A group accepts a format from the feature level
# of the same number on.

TRANSACTION_FORMAT: Final = 2
"""Transactions within one group, whose home is their highest shard."""
TWO_PHASE_FORMAT: Final = 3
"""Transactions across groups or with an idempotency key, and TTLs."""
FINE_TTL_FORMAT: Final = 4
"""TTLs below `WHOLE_SECOND_MS`, including `KEEP_TTL_MS`."""
HINTED_FORMAT: Final = 5
LARGE_FORMAT: Final = 6
"""The pieces and the `Commit` of a large transaction."""
OVERSIZE_FORMAT: Final = 7
"""A piece of more than 960 KiB, which a transaction with a full-size value needs."""
TICKET_FORMAT: Final = 8
"""A `Prepare` or `Commit` with a ticket, which may check ranges and write the rows of indexes."""
IDEMPOTENT_FORMAT: Final = 9
"""A `Commit` that has both a ticket and an idempotency key."""
DOWNTIME_FORMAT: Final = 9
"""`RaiseVersions`, and an `ExpireKeys` that accounts for downtime."""
IDLE_NOTE_FORMAT: Final = 9
REMOVAL_FORMAT: Final = 9
"""A `Prepare` or `Commit` with a `Removal`."""
WIDE_FORMAT: Final = 9
"""A `Prepare` or `Commit` with a range check that covers several shards."""

# A cursor is the position of a shard transfer. It is a row key or, after all rows are copied, the
# number of a change row.

ROW_KEYS_END: Final = b"\xff"
"""A key that sorts after every row key within a shard."""
COUNTER: Final = Struct(">Q")


def changes_cursor(counter: int) -> bytes:
    """Return the cursor of a transfer that has copied all rows and is at change row `counter`."""
    return ROW_KEYS_END + COUNTER.pack(counter)


ROWS_DONE: Final = changes_cursor(0)


def cursor_counter(cursor: bytes) -> int | None:
    """Return the change row that a cursor points to, or None if it is still in the data rows.

    Raises:
        ValueError: The cursor is malformed.
    """
    if not cursor.startswith(ROW_KEYS_END):
        return None
    if len(cursor) != len(ROWS_DONE):
        raise ValueError(f"invalid cursor: {cursor[:16].hex()}")
    counter: int = COUNTER.unpack_from(cursor, len(ROW_KEYS_END))[0]
    return counter


TOKEN_BYTES: Final = 16
IDEMPOTENCY_KEY_BYTES_MAX: Final = 255
"""Maximum length of an idempotency key as supplied by the client."""
AGE_STEP_MS_MAX: Final = 900 * 1000
"""Maximum time that one `AdvanceShardAge` adds, however long the shard's leader was paused."""


class IdempotencyKey(NamedTuple):
    """An idempotency key, stored as a digest of the value that the client supplied."""

    token: bytes  # TOKEN_BYTES long

    @classmethod
    def named(cls, name: bytes) -> "IdempotencyKey":
        """Create an idempotency key from the arbitrary bytes that the client supplied."""
        return cls(blake2b(name, digest_size=TOKEN_BYTES).digest())

    def for_key(self, key: bytes) -> "IdempotencyKey":
        """Return this idempotency key scoped to `key`.

        The same idempotency key with a different key identifies a different request, and a shard
        that holds both keys must not confuse the two.
        """
        return IdempotencyKey(blake2b(key, digest_size=TOKEN_BYTES, key=self.token).digest())


_new_hasher: Final = blake2b(digest_size=8).copy  # copying is cheaper than constructing a hash
_DIGEST_HEAD: Final = Struct(">BqI")  # op, if_version or -1, key length


KEEP_TTL_MS: Final = 0
"""The TTL value that tells a write to keep the key's current expiration time."""
WHOLE_SECOND_MS: Final = 1000


class Op(IntEnum):
    """The operation of a write. The numeric values are stored on disk."""

    PUT = 1
    APPEND = 2
    DELETE = 3


class Mutation(NamedTuple):
    """A client's write to one key.

    `shard` is the key's shard. The server that admits the command checks it against the routing, so
    replicas do not need to know the routing. `seq` is the sequence number within the session,
    starting at 1. The client no longer waits for any sequence number below `floor` (RIFL's
    *firstIncomplete*). If `if_version` is None, the write is unconditional. For a delete, `value`
    is empty.
    """

    op: Op
    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    key: bytes
    value: bytes = b""
    if_version: KeyVersion | None = None
    idempotency_key: IdempotencyKey | None = None
    """The idempotency key that the application supplied, if any (`statemachine/idempotency.py`)."""

    @property
    def digest(self) -> bytes:
        """An 8-byte digest that distinguishes commands sent with the same sequence number.

        It excludes the session, sequence number and floor, because a retry of the same command may
        carry a newer floor. It also excludes the idempotency key.
        """
        op, _, _, _, _, key, value, if_version, _ = self
        head = _DIGEST_HEAD.pack(op, -1 if if_version is None else if_version, len(key))
        hash_ = _new_hasher()
        hash_.update(b"".join((head, key, value)))
        return hash_.digest()


class BaseVersion(NamedTuple):
    """The state of a key that a hinted write may replace (`node/hinted_handoff/writes.py`)."""

    version: KeyVersion
    """The key's version; 0 if it was absent."""
    horizon: int = 0
    """For an absent key, the highest deleted version in its shard at that time; otherwise 0."""

    @property
    def position(self) -> int:
        """A number that is lower than the version of every later change to the key."""
        return self.version or self.horizon

    def or_newer(self, other: "BaseVersion") -> "BaseVersion":
        """Return the later of two states of one key. A deletion follows the version it deleted."""
        is_later = (other.position, not other.version) > (self.position, not self.version)
        return other if is_later else self


class WriteStamp(NamedTuple):
    """A stamp that orders one client's writes to one key, whichever nodes they pass through."""

    writer: int
    """A random ID; 0 if the client is unknown."""
    counter: int

    def follows(self, other: "WriteStamp") -> bool:
        """Return whether both stamps are from the same known writer, and this one is later."""
        return self.writer != 0 and self.writer == other.writer and self.counter > other.counter

    def is_covered_by(self, other: "WriteStamp") -> bool:
        """Return whether `other` is the same write, or a later one by the same known writer."""
        return self.writer != 0 and self.writer == other.writer and self.counter <= other.counter

    def forked(self) -> "WriteStamp":
        """Return this stamp with a new writer ID, which clients and nodes derive identically."""
        digest = blake2b(b"%d %d" % (self.writer, self.counter), digest_size=7).digest()
        return WriteStamp(int.from_bytes(digest, "big") + 1, self.counter)


NO_BASE: Final = BaseVersion(KeyVersion(0), 0)
"""The base of a write whose node knows nothing about the key."""
NO_STAMP: Final = WriteStamp(0, 0)


class HintedWrite(NamedTuple):
    """A put or delete with `consistency="one"`, as a node sends it to the key's group.

    It is applied if the key is still in state `base`, or if its last change was an earlier write by
    the same writer. A `base` of None matches any state. A `value` of None deletes the key. The
    other fields are those of a `Mutation`.

    The result is OK or VERSION_MISMATCH, with the key's resulting `BaseVersion` as its two details.
    It is SUPERSEDED if a later write by the same writer has already been applied.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    key: bytes
    value: bytes | None
    base: BaseVersion | None
    stamp: WriteStamp

    @property
    def op(self) -> Op:
        return Op.DELETE if self.value is None else Op.PUT

    @property
    def digest(self) -> bytes:
        """A digest that identifies the command within its session, like `Mutation.digest`."""
        version, horizon = (-1, -1) if self.base is None else self.base
        fields = (self.op, version, horizon, self.stamp.writer, self.stamp.counter, len(self.key))
        hasher = blake2b(b"hinted %d %d %d %d %d %d " % fields, digest_size=8)
        hasher.update(self.key)
        hasher.update(self.value or b"")
        return hasher.digest()


TRACKED_PREFIXES_MAX: Final = 128
"""Maximum number of prefixes in one `TrackKeys` command."""


class TrackKeys(NamedTuple):
    """Record the deletes and writers of the keys with these prefixes from now on.

    See `statemachine/key_history.py`. Prefixes that the shard already tracks are ignored.
    """

    shard: ShardId
    prefixes: tuple[bytes, ...]


class BatchWrite(NamedTuple):
    """One operation of a batch. The fields have the same meaning as in `Mutation`."""

    op: Op
    key: bytes
    value: bytes = b""
    if_version: KeyVersion | None = None
    ttl_ms: int | None = None
    """The key's new TTL: None for no expiration, or `KEEP_TTL_MS` to leave it unchanged.

    Only transactions of format 3 or later can carry a TTL. In a `Mutation` or `Batch`, the
    operation implies it (`has_implied_ttl`).
    """

    @property
    def has_implied_ttl(self) -> bool:
        """Whether this is an append that keeps the TTL, or another write that removes it."""
        return self.ttl_ms == (KEEP_TTL_MS if self.op is Op.APPEND else None)


class Removal(BatchWrite):
    """A delete that reports whether its key existed.

    Only a transaction without a ticket or an idempotency key may contain one. Its result has two
    details. The first is the version of its tombstone, or 0 if the key is not tracked
    (`statemachine/key_history.py`). The second is 1 if the key existed, and otherwise 0.
    """

    __slots__ = ()


class Batch(NamedTuple):
    """A client's atomic writes to keys in one shard (`statemachine/batches.py`).

    A batch is one command, with one sequence number and one result. Its writes are applied in
    order, so each sees the effects of the earlier ones. `check_batch` enforces the limits. The
    other fields have the same meaning as in `Mutation`.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    writes: tuple[BatchWrite, ...]
    idempotency_key: IdempotencyKey | None = None

    @property
    def digest(self) -> bytes:
        """A digest like `Mutation.digest`.

        The two cannot be confused, because a mutation's hash input starts with an operation number
        and a batch's starts with `b`.
        """
        hasher = blake2b(b"batch", digest_size=8)
        for op, key, value, if_version, _ in self.writes:
            guard = -1 if if_version is None else if_version
            hasher.update(b" %d %d %d %d " % (op, guard, len(key), len(value)))
            hasher.update(key)
            hasher.update(value)
        return hasher.digest()


class DeleteRange(NamedTuple):
    """One step of a range delete in one shard (`statemachine/range_delete.py`).

    It deletes the first `keys_max` keys that start with `prefix` and satisfy `start <= key < end`.
    If `end` is None, the range has no upper bound. With `defers`, which is format 7, it stops at
    a row that the client must handle. The other fields are as in `Mutation`.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    prefix: bytes
    start: bytes
    end: bytes | None
    keys_max: int
    defers: bool = False

    @property
    def digest(self) -> bytes:
        """A digest like `Mutation.digest`."""
        end_length = -1 if self.end is None else len(self.end)
        lengths = (self.keys_max, len(self.prefix), len(self.start), end_length)
        kind = b"deferring range " if self.defers else b"range "
        hasher = blake2b(kind + b"%d %d %d %d " % lengths, digest_size=8)
        hasher.update(self.prefix + self.start + (self.end or b""))
        return hasher.digest()


class CheckKind(IntEnum):
    """The kind of condition that a transaction checks. The numeric values are stored on disk."""

    VERSION = 1  # the key has this version; 0 means absent, and None means any existing version
    VALUE = 2  # the key has this value
    AT_LEAST = 3  # the value is a number and at least this; an absent key counts as 0
    RANGE = 4  # the key is a prefix, and the shard's range within it has this `RangeState`


class RangeState(NamedTuple):
    """The bounds of a range, and what one shard holds in it (`statemachine/range_checks.py`)."""

    start: bytes
    end: bytes | None
    keys: int
    """The number of keys."""
    digest: bytes
    """The digest of the keys and their versions (`range_checks.digest_of`)."""
    shards: bytes = b""
    """For a *wide* check, a bitmap of the shards that it covers (`statemachine/wide_locks.py`)."""


class Check(NamedTuple):
    """A condition on a key or a range that must hold for a transaction to commit."""

    kind: CheckKind
    key: bytes
    operand: int | bytes | RangeState | None


def operand_bytes(operand: int | bytes | RangeState | None) -> int:
    """Return the number of bytes that a check's operand counts toward the limits."""
    if isinstance(operand, RangeState):
        return len(operand.start) + len(operand.end or b"") + len(operand.digest + operand.shards)
    return len(operand) if isinstance(operand, bytes) else 0


class Addition(NamedTuple):
    """An increment of a number stored as text. It is not an `Op`, because batches lack it."""

    key: bytes
    number: int
    if_version: KeyVersion | None = None
    ttl_ms: int | None = None
    """See `BatchWrite.ttl_ms`."""


class Participant(NamedTuple):
    """A transaction's checks and ordered writes in one shard."""

    shard: ShardId
    checks: tuple[Check, ...]
    writes: tuple[BatchWrite | Addition, ...]


class TransactionId(NamedTuple):
    """A transaction's unique ID: the home shard, session and sequence number of its `Commit`."""

    home: ShardId
    session: SessionId
    seq: int

    @property
    def digest(self) -> bytes:
        """The digest under which the home shard's session records `Commit` and `ResolveOutcome`.

        The ID alone is therefore enough to query the outcome of a transaction.
        """
        return blake2b(b"commit %d %d %d" % self, digest_size=8).digest()


class PreparedId(NamedTuple):
    """The identity of a transaction's `Prepare` within a participant shard's session.

    The pieces of a large transaction share it. Their sequence numbers distinguish them.
    """

    id: TransactionId

    @property
    def digest(self) -> bytes:
        return blake2b(b"prepare %d %d %d" % self.id, digest_size=8).digest()


class Commit(NamedTuple):
    """The command that atomically commits a client's transaction (`statemachine/transactions.py`).

    `shard` is the home shard (coordinator), which holds the client's session and records the
    result. `parts` contains the checks and writes that this log entry itself applies, one part per
    shard with the home shard first. All of those shards belong to one group. `participants` lists,
    in ascending order, the participant shards that have already received a `Prepare`.
    Without a ticket, `idempotency_key` is allowed only for a single-shard transaction. With one, it
    identifies only the *request* (`request_writes`).

    The `Commit` of a large transaction has no parts, and `participants` includes the home shard.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    parts: tuple[Participant, ...]
    participants: tuple[ShardId, ...] = ()
    idempotency_key: IdempotencyKey | None = None
    ticket: int = 0
    """The transaction's age for `server/reservations.py`, or 0. A range check requires one."""
    verified: tuple[bytes, ...] = ()
    """The `Index.head` of each unique index in which the client has found the new values free.

    This requires a ticket too (`shardkv/client/indexes/unique.py`).
    """
    is_batch: bool = False
    """With a ticket and an idempotency key, whether the request is a batch, even of one write."""

    @property
    def id(self) -> TransactionId:
        return TransactionId(self.shard, self.session, self.seq)

    @property
    def digest(self) -> bytes:
        """A digest of the transaction's ID, independent of its content."""
        return self.id.digest

    @property
    def request_writes(self) -> tuple[BatchWrite, ...]:
        """In format 9, the leading writes of the home shard, which the application asked for.

        The checks and the writes of guards only serve them, and may differ between retries.
        """
        writes: list[BatchWrite] = []
        for write in self.parts[0].writes:
            if isinstance(write, Addition) or write.key.startswith(INDEX_ROWS):
                break
            writes.append(write)
        return tuple(writes)

    @property
    def content_digest(self) -> bytes:
        """An 8-byte digest of the checks and writes, to which an idempotency key is bound."""
        hasher = blake2b(b"transaction", digest_size=8)
        for part in self.parts:
            for check in part.checks:
                operand = check.operand
                assert not isinstance(operand, RangeState), "guaranteed by the codec"
                value = operand if isinstance(operand, bytes) else b"%d" % (operand or 0)
                kind = -check.kind if operand is None else check.kind
                hasher.update(b" %d %d %d " % (kind, len(check.key), len(value)))
                hasher.update(check.key + value)
            for write in part.writes:
                guard = -1 if write.if_version is None else write.if_version
                ttl = -1 if write.ttl_ms is None else write.ttl_ms
                op = 5 if isinstance(write, Addition) else int(write.op)
                value = b"%d" % write.number if isinstance(write, Addition) else write.value
                hasher.update(b" %d %d %d %d %d " % (op, guard, ttl, len(write.key), len(value)))
                hasher.update(write.key + value)
        return hasher.digest()


class Prepare(NamedTuple):
    """The first phase of two-phase commit in one shard (`statemachine/two_phase_commit.py`).

    The participant runs the checks, locks the keys and stores the writes until the home shard
    decides the outcome. `session` and `seq` refer to the client's session in the participant shard.
    `home_floor` is the floor of the client's session in the home shard, which is needed to resolve
    the transaction.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    id: TransactionId
    home_floor: int
    checks: tuple[Check, ...]
    writes: tuple[BatchWrite | Addition, ...]
    is_piece: bool = False
    """Whether this is a piece of a large transaction. Any shard may hold several of those."""
    ticket: int = 0
    """See `Commit.ticket`."""
    verified: tuple[bytes, ...] = ()
    """See `Commit.verified`."""

    @property
    def part(self) -> Participant:
        return Participant(self.shard, self.checks, self.writes)

    @property
    def digest(self) -> bytes:
        return PreparedId(self.id).digest


class Finish(NamedTuple):
    """The second phase of two-phase commit: apply or discard a participant's prepared writes.

    `committed` is the home shard's decision. The command is safe to repeat. It finishes one piece
    of a large transaction, and its result is `LOCKED` as long as the shard has more of them.

    With `keeps_guards`, an abort still applies the writes of guards (U9 in `indexes/unique.py`).
    """

    shard: ShardId
    id: TransactionId
    committed: bool
    keeps_guards: bool = False


class ResolveOutcome(NamedTuple):
    """Ask a transaction's home shard for the outcome, aborting the transaction if it has none.

    The result is recorded under the sequence number of the `Commit`, so a late `Commit` can no
    longer succeed.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int

    @property
    def id(self) -> TransactionId:
        return TransactionId(self.shard, self.session, self.seq)


class ForgetOutcomes(NamedTuple):
    """Delete the commit records of transactions that no participant holds any longer.

    `shard` is their home shard.
    """

    shard: ShardId
    ids: tuple[TransactionId, ...] = ()


class ReservedRange(NamedTuple):
    """The keys that start with `prefix` and satisfy `start <= key < end`."""

    prefix: bytes
    start: bytes
    end: bytes | None


class Reserve(NamedTuple):
    """Defer the younger writers of these ranges in the whole group that serves `shard`.

    Only the leader acts on it (`server/reservations.py`), and applying it changes nothing. It
    replaces the ticket's earlier ranges. Without ranges, it ends the ticket's reservations.
    """

    shard: ShardId
    ticket: int
    lease_ms: int = 0
    is_exclusive: bool = False
    """Whether the transaction expects to write, so that younger readers are deferred too."""
    ranges: tuple[ReservedRange, ...] = ()


class IndexStep(NamedTuple):
    """Continue the build or cleanup of an index in one shard (`statemachine/index_builds.py`).

    The shard stores where the work continues, so the command is safe to repeat.
    """

    shard: ShardId
    prefix: bytes
    id: bytes
    """The ID of the index."""
    keys_max: int


class WithShardTimes(NamedTuple):
    """A wrapper that adds shard clock times to a command that sets or renews TTLs.

    The leader wraps the command before proposing it (`statemachine/ttl_commands.py`).
    """

    times: tuple[tuple[ShardId, int], ...]
    """The time of each affected shard, in milliseconds on that shard's own clock."""
    wall: int
    """The wall clock in milliseconds, or 0 if the leader does not know it."""
    command: bytes


class ExpireKeys(NamedTuple):
    """Advance a shard's clock to `time`, and delete the keys that have expired by then.

    `limit` is the number of keys to examine, in the order of the expiration index. If it is 0, the
    command only advances the clock. `keys` are examined first.
    """

    shard: ShardId
    time: int
    wall: int
    limit: int
    keys: tuple[bytes, ...] = ()
    downtime: int = 0
    """The part of `time` that leases do not count, or 0 if it is unchanged."""
    spares_leases: bool = False
    """Whether leases are in their grace period, so that only other keys are deleted."""


class RaiseVersions(NamedTuple):
    """Make a shard's future versions exceed `time`, the wall clock in microseconds.

    See `server/version_raiser.py`.
    """

    shard: ShardId
    time: int


class RenewTtls(NamedTuple):
    """Renew the full TTL of keys that still have the given versions, or give them new TTLs.

    Values and versions do not change. A delayed renewal is harmless. A delayed TTL change could
    overwrite a newer one and expire a key that should persist, so it carries a sequence number,
    like a write, and is applied at most once.
    """

    shard: ShardId
    keys: tuple[tuple[bytes, KeyVersion], ...]
    ttls: tuple[int | None, ...] = ()
    """One TTL per key, in milliseconds. 0 removes the TTL, and None keeps its duration.

    If the tuple is empty, the command is a plain renewal and has no sequence number.
    """
    session: SessionId = SessionId(0)
    seq: int = 0
    floor: int = 0

    @property
    def digest(self) -> bytes:
        """A digest like `Mutation.digest`."""
        hasher = blake2b(b"prolong", digest_size=8)
        for (key, version), ttl in zip(self.keys, self.ttls, strict=True):
            hasher.update(b" %d %d %d " % (version, -1 if ttl is None else ttl, len(key)))
            hasher.update(key)
        return hasher.digest()


class RaiseFeatureLevel(NamedTuple):
    """Raise the group's feature level, so that it accepts commands of this format from now on.

    It is proposed once every node can read the format (`server/feature_levels.py`).
    """

    level: int = 2


class OpenSession(NamedTuple):
    """Open a session in `shard`. The result carries the session ID.

    If the response is lost, the session stays unused until it expires.
    """

    shard: ShardId


class OpenSessionFor(NamedTuple):
    """Like `OpenSession`, but no other restricted user may use the session.

    The leader logs this in place of a restricted user's `OpenSession`; clients never send it. See
    `server/session_owners.py`.
    """

    shard: ShardId
    user: str


class ExpireSessions(NamedTuple):
    """Delete sessions that have been idle for a long time.

    Each session is listed with the highest sequence number that it had used when the leader found
    it idle. A session that has been used since then is kept.
    """

    shard: ShardId
    idle: tuple[tuple[SessionId, int], ...]


class NoteIdleSessions(NamedTuple):
    """Record since when sessions have been idle, for later leaders (`statemachine/idle_notes.py`).

    Each session is listed with its highest sequence number and the shard's age at that time. The
    age may be negative, because a shard does not age continuously.
    """

    shard: ShardId
    idle: tuple[tuple[SessionId, int, int], ...]


class AdvanceShardAge(NamedTuple):
    """Add `ms` milliseconds, measured by the leader, to a shard's age.

    See `statemachine/idempotency.py`.
    """

    shard: ShardId
    ms: int


class Configure(NamedTuple):
    """Apply the next configuration.

    The command contains the whole encoded `ShardConfig`, so replicas can apply it without
    contacting the controller.
    """

    config: bytes


class Chunk(NamedTuple):
    """One chunk of a shard transfer, as the source sends it and the destination logs it.

    It holds the data from `cursor` to `next_cursor` (`statemachine/rows.py`) of transfer
    `transfer_id`, which belongs to configuration `number`. The rows include both user data and
    sessions, in ascending order, with keys relative to the shard's storage prefix.

    While the cursors are in the data rows, the chunk contains the rows between them. Once they are
    in the change rows, it contains each row that those changes name, once, with its value at the
    time it was read, or None if the row no longer exists.
    """

    shard: ShardId
    number: ConfigNumber
    transfer_id: TransferId
    cursor: bytes
    next_cursor: bytes
    rows: tuple[tuple[bytes, bytes | None], ...]
    level: int = 1
    """The feature level that a group needs in order to understand the rows.

    It is also the format of the encoded command, so no replica stages rows that it would ignore.
    """


class Install(NamedTuple):
    """Start serving the data that transfer `transfer_id` has staged.

    The source has reported that the shard is frozen and has `end` change rows in total.
    """

    shard: ShardId
    number: ConfigNumber
    transfer_id: TransferId
    end: int


class Freeze(NamedTuple):
    """Stop serving clients from a shard that is being sent by transfer `transfer_id`."""

    shard: ShardId
    number: ConfigNumber
    transfer_id: TransferId


class RestartTransfer(NamedTuple):
    """Restart transfer `transfer_id` because too many rows have changed since it started."""

    shard: ShardId
    number: ConfigNumber
    transfer_id: TransferId


class Drop(NamedTuple):
    """Garbage-collect a frozen shard.

    A group that has owned the shard since configuration `number` has confirmed the takeover.
    """

    shard: ShardId
    number: ConfigNumber


class AbandonTransfer(NamedTuple):
    """Stop waiting for a group that a later configuration has abandoned."""

    config: bytes
    """That configuration, as an encoded `ShardConfig`."""
    arriving: bool
    """Which shards to resolve.

    If true, shards that were to come from the lost group start empty here. If false, shards that
    were to go to it stay here or are dropped.
    """


class RecoverMigration(NamedTuple):
    """Resolve the migration of a shard whose progress a recovered group may have lost.

    The group was recovered from a survivor that may have lacked log entries, and has not yet
    reached the configuration that names it. No log records any longer what those entries did with
    the shard, but other groups may have acted on them. See `transitions.renew`.
    """

    shard: ShardId
    number: ConfigNumber
    recovered_in: ConfigNumber
    """The configuration that names the group, or a later one that names it identically."""
    arriving: bool
    """True for an incoming shard that the source has already dropped; false for an outgoing one."""


TtlCommand = WithShardTimes | ExpireKeys | RenewTtls
"""The commands that implement TTLs."""
MigrationStep = Chunk | Install | Freeze | RestartTransfer | RecoverMigration | Drop
"""The commands that implement shard migration."""
Transaction = Commit | Prepare | Finish | ResolveOutcome | ForgetOutcomes | Reserve | IndexStep
"""The commands that implement transactions and indexes."""
ClientRequest = (
    Mutation | HintedWrite | Batch | DeleteRange | OpenSession | OpenSessionFor | Transaction
    | RenewTtls
)  # fmt: skip
"""The commands that a group logs on behalf of clients."""
Command = (
    ClientRequest | TtlCommand | ExpireSessions | AdvanceShardAge | TrackKeys | RaiseVersions
    | NoteIdleSessions | Configure | AbandonTransfer | RaiseFeatureLevel | MigrationStep
)  # fmt: skip


def parts_of(command: Command) -> Sequence[Participant]:
    """Return a command's checks and writes by shard, as if it were a transaction.

    A command that does not name the keys that it writes, such as a range delete, has no parts.
    """
    if isinstance(command, Commit):
        return command.parts
    if isinstance(command, Prepare):
        return (command.part,)
    if isinstance(command, Batch):
        writes = command.writes
    elif isinstance(command, Mutation):
        writes = (BatchWrite(command.op, command.key, command.value, command.if_version),)
    elif isinstance(command, HintedWrite):
        version = None if command.base is None else command.base.version
        writes = (BatchWrite(command.op, command.key, command.value or b"", version),)
    else:
        return ()
    return (Participant(command.shard, (), writes),)


def unlocks_keys(command: ClientRequest) -> bool:
    """Return whether a command unlocks keys or is needed to, so that others may be waiting for it.

    Renewals are included, because delaying them under overload would expire leases and add more
    load.
    """
    if isinstance(command, Commit):
        return bool(command.participants)
    if isinstance(command, Reserve):
        return not command.ranges
    return isinstance(command, Finish | ResolveOutcome | ForgetOutcomes | RenewTtls)


def shards_needing_clock(command: ClientRequest) -> list[ShardId]:
    """Return the shards in which a command sets or renews TTLs. It is logged with their times."""
    if isinstance(command, RenewTtls):
        return [command.shard]
    return [shard for shard, _, writes in parts_of(command) if _sets_ttl(writes)]


def keys_to_expire_first(command: ClientRequest) -> list[tuple[ShardId, bytes]]:
    """Return the shard and key of each write that keeps its key's TTL, or reports the key."""
    if isinstance(command, Mutation):
        return [(command.shard, command.key)] if command.op is Op.APPEND else []
    if isinstance(command, Batch):
        return [(command.shard, write.key) for write in command.writes if write.op is Op.APPEND]
    return [
        (shard, write.key)
        for shard, _, writes in parts_of(command)
        for write in writes
        if write.ttl_ms == KEEP_TTL_MS or type(write) is Removal
    ]


def _sets_ttl(writes: Sequence[BatchWrite | Addition]) -> bool:
    return bool([write for write in writes if write.ttl_ms])  # faster than `any`


# Limits that both clients and servers check


def check_key(key: bytes) -> None:
    """Raise `KeyEmpty` or `KeyTooLong` if the key's length is out of range."""
    if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
        raise KeyTooLong(len(key)) if key else KeyEmpty()


def check_value(value: bytes) -> None:
    """Raise `ValueTooLong` if the value exceeds the size limit."""
    if len(value) > VALUE_BYTES_MAX:
        raise ValueTooLong(len(value))


def check_ttl(ttl_ms: int | None) -> None:
    """Raise `TtlOutOfRange` if the TTL is out of range."""
    if ttl_ms is not None and not TTL_SECONDS_MIN * 1000 <= ttl_ms <= TTL_SECONDS_MAX * 1000:
        raise TtlOutOfRange(ttl_ms / 1000)


def check_if_version(version: int | None) -> None:
    """Raise `VersionOutOfRange` if the version is out of range."""
    if version is not None and not 0 <= version <= INTEGER_MAX:
        raise VersionOutOfRange(version)


def check_batch(writes: Sequence[BatchWrite]) -> None:
    """Raise `BatchCount` or `BatchTooLong`, or the error of the first invalid operation."""
    if not 1 <= len(writes) <= BATCH_OPERATIONS_MAX:
        raise BatchCount(len(writes))
    for at, write in enumerate(writes):
        try:
            check_key(write.key)
            check_value(write.value)
            check_if_version(write.if_version)
        except ShardKVError as error:
            error.operation = at
            raise
    length = sum(len(write.key) + len(write.value) for write in writes)
    if length > BATCH_BYTES_MAX:
        raise BatchTooLong(length)


def check_transaction(
    parts: Sequence[Participant],
    count_max: int = TRANSACTION_OPERATIONS_MAX,
    length_max: int = TRANSACTION_BYTES_MAX,
) -> int:
    """Validate a transaction, and return the total size of its keys and values in bytes.

    The default limits are those of one command.

    Raises:
        TransactionCount: The transaction has no operations, or too many.
        TransactionTooLong: The keys and values are too large in total.
        InvalidArgument: One operation fails one of the checks above.
    """
    count = length = 0
    last_checks: tuple[Check, ...] = ()
    checks_length = 0
    for _, checks, writes in parts:
        count += len(checks) + len(writes)
        if checks != last_checks:  # Most shards have the same check of a range.
            last_checks, checks_length = checks, _check_checks(checks)
        length += checks_length
        for write in writes:
            if isinstance(write, BatchWrite):
                _, key, value, if_version, ttl_ms = write
                if len(value) > VALUE_BYTES_MAX:
                    raise ValueTooLong(len(value))
                length += len(value)
            else:
                key, _, if_version, ttl_ms = write
            if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
                check_key(key)
            length += len(key)
            if if_version is not None:
                check_if_version(if_version)
            if ttl_ms:
                check_ttl(ttl_ms)
    if not 1 <= count <= count_max:
        raise TransactionCount(count, limit=count_max)
    if length > length_max:
        raise TransactionTooLong(length, limit=length_max)
    return length


def _check_checks(checks: Sequence[Check]) -> int:
    """Validate one shard's checks, and return their size in bytes."""
    length = 0
    for _, key, operand in checks:
        length += len(key)
        if isinstance(operand, RangeState):
            length += operand_bytes(operand)
            continue
        check_key(key)
        if isinstance(operand, bytes):
            check_value(operand)
            length += len(operand)
    return length
