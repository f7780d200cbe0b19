"""What a group's log says: commands of clients, of configurations and of copies.

`command_codec.py` turns them into bytes and back. Here is what they mean, and what limits clients
have to keep, which are checked at both ends.
"""

from collections.abc import Sequence
from enum import IntEnum
from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from shardctrler.types import ConfigNumber, ShardId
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
from shardkv.limits import (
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
from shardkv.types import CopyId, SessionId, Version

# Cursors say how far a copy of a shard has come: a row's key, or after all rows the number of a
# change.

COPY_END: Final = b"\xff"
"""Above every key under a copy's prefix."""
COUNTER: Final = Struct(">Q")


def changes_cursor(counter: int) -> bytes:
    """The cursor of a copy whose rows are done, at a change row."""
    return COPY_END + COUNTER.pack(counter)


ROWS_DONE: Final = changes_cursor(0)


def counter_at(cursor: bytes) -> int | None:
    """Which change row a cursor stands at; None: it is still among the rows.

    Raises:
        ValueError: It is no cursor.
    """
    if not cursor.startswith(COPY_END):
        return None
    if len(cursor) != len(ROWS_DONE):
        raise ValueError(f"invalid cursor: {cursor[:16].hex()}")
    counter: int = COUNTER.unpack_from(cursor, len(COPY_END))[0]
    return counter


TOKEN_BYTES: Final = 16
NAME_BYTES_MAX: Final = 255
"""The length of a request's name as the client gives it."""
PASS_MS_MAX: Final = 900 * 1000
"""One `PassTime` adds at most so much to a shard's age, however long its leader slept."""


class IdempotencyKey(NamedTuple):
    """The name of a request, as a digest of what the client gave."""

    token: bytes  # TOKEN_BYTES

    @classmethod
    def named(cls, name: bytes) -> "IdempotencyKey":
        """From the name as the client gave it, whatever bytes it is."""
        return cls(blake2b(name, digest_size=TOKEN_BYTES).digest())

    def for_key(self, key: bytes) -> "IdempotencyKey":
        """The name for a request to this key. The same name with another key is another request,
        and a shard that holds both keys must not take one for the other."""
        return IdempotencyKey(blake2b(key, digest_size=TOKEN_BYTES, key=self.token).digest())


_no_digest: Final = blake2b(digest_size=8).copy  # cheaper than one made from its parameters
_DIGEST_HEAD: Final = Struct(">BqI")  # op, if_version or -1, bytes of the key


KEEP_MS: Final = 0
"""The ttl of a write that leaves its key's end as it is."""
WHOLE_SECOND_MS: Final = 1000
"""A shorter ttl is of format 4, and so is `KEEP_MS`."""


class Op(IntEnum):
    """What a client does to a key. The numbers are stored."""

    PUT = 1
    APPEND = 2
    DELETE = 3


class Mutation(NamedTuple):
    """One client's write to one key.

    `shard` is the key's: the server that lets the command in has checked it against the routing,
    which replicas need not know. `seq` counts from 1 in its session. The client waits for no answer
    to a sequence below `floor` (RIFL's *firstIncomplete*). With `if_version` None the write is done
    whatever version the key has. A delete's `value` is empty.
    """

    op: Op
    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    key: bytes
    value: bytes = b""
    if_version: Version | None = None
    once: IdempotencyKey | None = None
    """The name that a client behind a clerk gave the request (`statemachine/idempotency.py`)."""

    @property
    def digest(self) -> bytes:
        """What tells this command from another under the same sequence number: 8 bytes.

        Session, sequence and floor are not in it, since a repetition may bring a newer floor and is
        the same command; nor is the name of the request.
        """
        op, _, _, _, _, key, value, if_version, _ = self
        head = _DIGEST_HEAD.pack(op, -1 if if_version is None else if_version, len(key))
        hash_ = _no_digest()
        hash_.update(b"".join((head, key, value)))
        return hash_.digest()


class Base(NamedTuple):
    """The state of a key that a hinted write may replace (`shardkv/hinted_handoff/writes.py`)."""

    version: Version
    """The key's version; 0 if it was absent."""
    horizon: int = 0
    """For an absent key, the highest deleted version in its shard at that time; otherwise 0."""

    @property
    def position(self) -> int:
        """A number that is lower than the version of every later change to the key."""
        return self.version or self.horizon

    def or_newer(self, other: "Base") -> "Base":
        """Return the later of two states of one key. A deletion follows the version it deleted."""
        is_later = (other.position, not other.version) > (self.position, not self.version)
        return other if is_later else self


class Stamp(NamedTuple):
    """Orders one client's writes to one key, whichever nodes they pass through."""

    writer: int
    """A random ID; 0 if the client is unknown."""
    counter: int

    def follows(self, other: "Stamp") -> bool:
        """Whether both are from the same known writer, and this one is later."""
        return self.writer != 0 and self.writer == other.writer and self.counter > other.counter

    def is_covered_by(self, other: "Stamp") -> bool:
        """Whether `other` is this very write, or a later one of the same known writer."""
        return self.writer != 0 and self.writer == other.writer and self.counter <= other.counter

    def forked(self) -> "Stamp":
        """Return this stamp under a new writer ID, which a client and a node derive alike."""
        digest = blake2b(b"%d %d" % (self.writer, self.counter), digest_size=7).digest()
        return Stamp(int.from_bytes(digest, "big") + 1, self.counter)


NO_BASE: Final = Base(Version(0), 0)
"""The base of a write whose node knows nothing about the key."""
NO_STAMP: Final = Stamp(0, 0)


class HintedWrite(NamedTuple):
    """A put or delete with `consistency="one"`, as a node sends it to the key's group.

    It is applied if the key is still in state `base`, or if its last change was an earlier write of
    the same writer. A `base` of None matches any state. A `value` of None deletes the key. The
    other fields are those of a `Mutation`.

    The answer is OK or VERSION_MISMATCH with the key's resulting `Base` as its two facts, or
    SUPERSEDED if the writer's own later write has been applied already.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    key: bytes
    value: bytes | None
    base: Base | None
    stamp: Stamp

    @property
    def op(self) -> Op:
        return Op.DELETE if self.value is None else Op.PUT

    @property
    def digest(self) -> bytes:
        """Identify the command to its session, as `Mutation.digest` does."""
        version, horizon = (-1, -1) if self.base is None else self.base
        fields = (self.op, version, horizon, self.stamp.writer, self.stamp.counter, len(self.key))
        whole = blake2b(b"hinted %d %d %d %d %d %d " % fields, digest_size=8)
        whole.update(self.key)
        whole.update(self.value or b"")
        return whole.digest()


class TrackKeys(NamedTuple):
    """Record the deletes and writers of the keys with these prefixes from now on.

    See `statemachine/key_history.py`. Prefixes that the shard already tracks are ignored.
    """

    shard: ShardId
    prefixes: tuple[bytes, ...]


class BatchWrite(NamedTuple):
    """One operation of a batch; fields as a `Mutation`'s."""

    op: Op
    key: bytes
    value: bytes = b""
    if_version: Version | None = None
    ttl_ms: int | None = None
    """How long the key then lives; None: it stays; `KEEP_MS`: it ends when it would have. Only
    transactions have it, from format 3 on."""


class Batch(NamedTuple):
    """One client's writes to keys of one shard: all of them are done, or none
    (`statemachine/batches.py`).

    They count as one command, with one sequence and one answer. They are done in their order, so
    each sees what those before it wrote. `check_batch` has their limits. The other fields are as a
    `Mutation`'s.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    writes: tuple[BatchWrite, ...]
    once: IdempotencyKey | None = None

    @property
    def digest(self) -> bytes:
        """As a `Mutation`'s, and never taken for one: what is hashed there begins with the number
        of an operation, here with a `b`."""
        whole = blake2b(b"batch", digest_size=8)
        for op, key, value, if_version, _ in self.writes:
            guard = -1 if if_version is None else if_version
            whole.update(b" %d %d %d %d " % (op, guard, len(key), len(value)))
            whole.update(key)
            whole.update(value)
        return whole.digest()


class CheckKind(IntEnum):
    """What a check of a transaction asks. The numbers are stored."""

    VERSION = 1  # the key has this version; 0: it is absent; None: it is there, at any version
    VALUE = 2  # the key has this value
    AT_LEAST = 3  # the value is a number and not below this one; an absent key counts as 0


class Check(NamedTuple):
    """What must be true of a key for a transaction to be done."""

    kind: CheckKind
    key: bytes
    operand: int | bytes | None


class Addition(NamedTuple):
    """Add to the number that is the key's value, as text. (It is no `Op`: batches know none.)"""

    key: bytes
    number: int
    if_version: Version | None = None
    ttl_ms: int | None = None
    """As a `BatchWrite`'s."""


class Part(NamedTuple):
    """What a transaction checks and writes in one shard; the writes in their order."""

    shard: ShardId
    checks: tuple[Check, ...]
    writes: tuple[BatchWrite | Addition, ...]


class TransactionId(NamedTuple):
    """By what everybody knows a transaction: the number under which its client sends the `Commit`.
    It is given once."""

    home: ShardId
    session: SessionId
    seq: int

    @property
    def digest(self) -> bytes:
        """By what the home's session knows `Commit` and `Settle`: whoever has to ask what became of
        a transaction asks under the same number, and needs to know no more."""
        return blake2b(b"commit %d %d %d" % self, digest_size=8).digest()


class PreparedId(NamedTuple):
    """By what a shard's session knows the `Prepare` of a transaction: the shard has one part of it,
    so the transaction's id says enough."""

    id: TransactionId

    @property
    def digest(self) -> bytes:
        return blake2b(b"prepare %d %d %d" % self.id, digest_size=8).digest()


class Commit(NamedTuple):
    """A transaction of one client: all of it is done, or nothing (`statemachine/transactions.py`).

    `shard` is its *home*: there the client has its session, and the answer is remembered. What is
    checked and written in this very entry stands in `parts`, one a shard, the home's first; one
    group serves them all. `others` are the shards where a `Prepare` has put a part of it before,
    ascending. `once` is only for a single shard.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    parts: tuple[Part, ...]
    others: tuple[ShardId, ...] = ()
    once: IdempotencyKey | None = None

    @property
    def id(self) -> TransactionId:
        return TransactionId(self.shard, self.session, self.seq)

    @property
    def digest(self) -> bytes:
        """By its number alone, not by what it does."""
        return self.id.digest

    @property
    def content(self) -> bytes:
        """What the transaction does, in 8 bytes: the request's name stands for this."""
        whole = blake2b(b"transaction", digest_size=8)
        for part in self.parts:
            for check in part.checks:
                operand = check.operand
                value = operand if isinstance(operand, bytes) else b"%d" % (operand or 0)
                kind = -check.kind if operand is None else check.kind
                whole.update(b" %d %d %d " % (kind, len(check.key), len(value)))
                whole.update(check.key + value)
            for write in part.writes:
                guard = -1 if write.if_version is None else write.if_version
                ttl = -1 if write.ttl_ms is None else write.ttl_ms
                op = 5 if isinstance(write, Addition) else int(write.op)
                value = b"%d" % write.number if isinstance(write, Addition) else write.value
                whole.update(b" %d %d %d %d %d " % (op, guard, ttl, len(write.key), len(value)))
                whole.update(write.key + value)
        return whole.digest()


class Prepare(NamedTuple):
    """Check and lock the keys of one shard for a transaction that another shard will decide, and
    keep what it writes (`statemachine/two_phase_commit.py`).

    The number is one of the client's session in this shard. `home_floor` is the floor of its
    session in the home, for whoever has to settle the transaction.
    """

    shard: ShardId
    session: SessionId
    seq: int
    floor: int
    id: TransactionId
    home_floor: int
    checks: tuple[Check, ...]
    writes: tuple[BatchWrite | Addition, ...]

    @property
    def digest(self) -> bytes:
        return PreparedId(self.id).digest


class Finish(NamedTuple):
    """The transaction was done, or was not, as its home has said: write the shard's part of it, or
    drop it. It may come again and again."""

    shard: ShardId
    id: TransactionId
    done: bool


class Settle(NamedTuple):
    """Ask a transaction's home what became of it. If nothing did, nothing ever will: the answer is
    recorded under the number of its `Commit`."""

    shard: ShardId
    session: SessionId
    seq: int
    floor: int

    @property
    def id(self) -> TransactionId:
        return TransactionId(self.shard, self.session, self.seq)


class Forget(NamedTuple):
    """No shard has a part of these transactions any more: their home, `shard`, need not know that
    they were done. Without any it only asks whether the group takes such commands."""

    shard: ShardId
    ids: tuple[TransactionId, ...] = ()


class At(NamedTuple):
    """A command that gives keys a ttl, or renews them, with the time of the shards where it does
    (`statemachine/store_machine.py`). The leader puts it around the command."""

    times: tuple[tuple[ShardId, int], ...]
    """Of each shard, in milliseconds of its own clock."""
    wall: int
    """The wall clock in milliseconds, in an embedded store; else 0."""
    command: bytes


class Expire(NamedTuple):
    """It is this time in a shard: end keys that are due by it.

    `most` is how many to look at, in the order in which they are filed; 0 only says the time.
    `keys` are looked at before those.
    """

    shard: ShardId
    time: int
    wall: int
    most: int
    keys: tuple[bytes, ...] = ()


class Prolong(NamedTuple):
    """Let keys live for their whole ttl again, each if it still has this version; or give them
    another ttl. Their values stay as they are, and their versions, too.

    A renewal that comes late harms nobody. A new ttl that comes late would undo a newer one, and
    end a key that is to stay: so it has a number, as a write has, and is done once.
    """

    shard: ShardId
    keys: tuple[tuple[bytes, Version], ...]
    ttls: tuple[int | None, ...] = ()
    """One a key, in milliseconds; 0: it stays for good; None: as it was. Empty: all as they were,
    and the command has no number."""
    session: SessionId = SessionId(0)
    seq: int = 0
    floor: int = 0

    @property
    def digest(self) -> bytes:
        """As a `Mutation`'s."""
        whole = blake2b(b"prolong", digest_size=8)
        for (key, version), ttl in zip(self.keys, self.ttls, strict=True):
            whole.update(b" %d %d %d " % (version, -1 if ttl is None else ttl, len(key)))
            whole.update(key)
        return whole.digest()


class Raise(NamedTuple):
    """Let the group take commands of this format from here on: every node can read them
    (`server/feature_levels.py`)."""

    level: int = 2


class OpenSession(NamedTuple):
    """Open a session in `shard`; the answer's fact is its number. A lost answer leaves a session
    that nobody uses, until it expires."""

    shard: ShardId


class OpenSessionFor(NamedTuple):
    """As `OpenSession`, and no other limited user may use it (`server/session_owners.py`). The
    leader logs it in the place of a limited user's `OpenSession`; no client sends it."""

    shard: ShardId
    user: str


class ExpireSessions(NamedTuple):
    """Forget sessions that nobody has used for long.

    Each is named with the highest sequence that it had used when the leader found it idle. A
    session that was used since then stays.
    """

    shard: ShardId
    idle: tuple[tuple[SessionId, int], ...]


class PassTime(NamedTuple):
    """Let a shard grow older by so many milliseconds, as its leader measured them
    (`statemachine/idempotency.py`)."""

    shard: ShardId
    ms: int


class Configure(NamedTuple):
    """Take the next configuration. It is in the command whole, as an encoded `ShardConfig`, so that
    a replica that applies it need ask nobody."""

    config: bytes


class Chunk(NamedTuple):
    """A piece of a copy, as a replica of the source gives it and the destination logs it.

    It holds what copy `copy_id`, made for configuration `number`, has from `cursor` to
    `next_cursor` (`statemachine/rows.py`): rows with their keys below the copy's prefix, ascending,
    data and session rows alike. While the cursors stand among the rows, these are the rows between
    the two. Once they stand among the change rows, it is each row that those name, once, as it
    stood when it was read; None where the row is absent.
    """

    shard: ShardId
    number: ConfigNumber
    copy_id: CopyId
    cursor: bytes
    next_cursor: bytes
    rows: tuple[tuple[bytes, bytes | None], ...]
    level: int = 1
    """Which level a group needs to know the rows of the copy: 1 or 3. It is the format that the
    command is written in, so an older program does not stage what it would take for nothing."""


class Install(NamedTuple):
    """Serve from here on what copy `copy_id` has staged. The source has said that the shard is
    frozen, and that it has `end` change rows in all."""

    shard: ShardId
    number: ConfigNumber
    copy_id: CopyId
    end: int


class Freeze(NamedTuple):
    """Answer no client any more about a shard whose copy `copy_id` is being given out."""

    shard: ShardId
    number: ConfigNumber
    copy_id: CopyId


class Restart(NamedTuple):
    """Begin the copy `copy_id` again: too much has changed since it began."""

    shard: ShardId
    number: ConfigNumber
    copy_id: CopyId


class Drop(NamedTuple):
    """Forget the frozen copy: a group that owned the shard since configuration `number` has said
    that it has taken the shard over."""

    shard: ShardId
    number: ConfigNumber


class Abandoned(NamedTuple):
    """Wait no longer for a group that a later configuration gives up for lost."""

    config: bytes
    """That configuration, an encoded `ShardConfig`."""
    arriving: bool
    """True: shards that were to come from the lost group begin anew here, empty. False: shards that
    were to go there stay here, or are dropped."""


class Renew(NamedTuple):
    """Settle what a recovered group may have forgotten about a shard on its way.

    The group was recovered from a survivor that may have lacked entries, and has not yet come to
    the configuration that names it. What those entries did with the shard stands in nobody's log
    any more, but others may have acted on it. See `transitions.renew`.
    """

    shard: ShardId
    number: ConfigNumber
    named: ConfigNumber
    """The configuration that names the group, or a later one that names it alike."""
    arriving: bool
    """True: the shard was to come here, and the source has it no longer. False: it leaves."""


Lifetimes: TypeAlias = At | Expire | Prolong
"""What is said about keys that end by themselves."""
ShardStep: TypeAlias = Chunk | Install | Freeze | Restart | Renew | Drop
"""A step of a hand-over."""
Transaction: TypeAlias = Commit | Prepare | Finish | Settle | Forget
"""What a transaction is made of."""
Asked: TypeAlias = (
    Mutation | HintedWrite | Batch | OpenSession | OpenSessionFor | Transaction | Prolong
)
"""What clients ask of a group."""
Command: TypeAlias = (
    Asked | Lifetimes | ExpireSessions | PassTime | TrackKeys | Configure | Abandoned | Raise
    | ShardStep
)  # fmt: skip


def frees_keys(command: Asked) -> bool:
    """Whether others may be waiting for what a command does: it unlocks keys, or is needed for
    that. A renewal counts as one: an overload would end leases, and make more load."""
    if isinstance(command, Commit):
        return bool(command.others)
    return isinstance(command, Finish | Settle | Forget | Prolong)


# Limits of clients, checked at both ends


def check_key(key: bytes) -> None:
    """Raises KeyEmpty or KeyTooLong."""
    if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
        raise KeyTooLong(len(key)) if key else KeyEmpty()


def check_value(value: bytes) -> None:
    """Raises ValueTooLong."""
    if len(value) > VALUE_BYTES_MAX:
        raise ValueTooLong(len(value))


def needs_fine_grained_ttl(writes: Sequence[BatchWrite | Addition]) -> bool:
    """Whether a write keeps its key's end, or gives it less than a second: programs before format 4
    know neither."""
    return any(write.ttl_ms is not None and write.ttl_ms < WHOLE_SECOND_MS for write in writes)


def check_ttl(ttl_ms: int | None) -> None:
    """Raises TtlOutOfRange."""
    if ttl_ms is not None and not TTL_SECONDS_MIN * 1000 <= ttl_ms <= TTL_SECONDS_MAX * 1000:
        raise TtlOutOfRange(ttl_ms / 1000)


def check_if_version(version: int | None) -> None:
    """Raises VersionOutOfRange."""
    if version is not None and not 0 <= version <= INTEGER_MAX:
        raise VersionOutOfRange(version)


def check_batch(writes: Sequence[BatchWrite]) -> None:
    """Raises BatchCount or BatchTooLong; or what the checks above raise, of one operation."""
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


def check_transaction(parts: Sequence[Part]) -> int:
    """Returns how many bytes its keys and values have together.

    Raises:
        TransactionCount, TransactionTooLong: it has too much of them, or nothing.
        And what the checks above raise, of one operation.
    """
    count = length = 0
    for _, checks, writes in parts:
        count += len(checks) + len(writes)
        for _, key, operand in checks:
            check_key(key)
            length += len(key)
            if isinstance(operand, bytes):
                check_value(operand)
                length += len(operand)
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
    if not 1 <= count <= TRANSACTION_OPERATIONS_MAX:
        raise TransactionCount(count)
    if length > TRANSACTION_BYTES_MAX:
        raise TransactionTooLong(length)
    return length
