"""The promise file: an independent record that detects lost writes in the log database.

LevelDB has been observed to open a database with a truncated or deleted WAL without an error, even
with paranoid checks. Each node therefore keeps a record outside LevelDB, the *promise*, in two
slots that are overwritten alternately. It contains the node's identity, each replica's term and
vote, and the log database's *write number*, a counter that increases with every synced batch. A log
index would not work, because truncation legitimately lowers it. If the log database is behind the
promise, it has lost state that the node may have acknowledged to others, and the node refuses to
start.

Three rules ensure that a healthy node always passes this check:

1. A promise covers only writes whose fsync has returned. It is written after that fsync, never
   concurrently. The log is therefore never behind the promise, whenever the power fails.
2. A new promise goes to the slot that does not hold the newest valid one. If a power failure tears
   that write, the other slot remains valid.
3. A message that carries a new term or vote waits for the promise that records them. Messages about
   entries do not wait. The promise that covers the entries is written within `PROMISE_LAG_SECONDS`,
   or when the store is closed.
"""

import asyncio
from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

import msgpack

from raft.disk.records import CLUSTER_BYTES, NUMBER_MAX, REJOIN_ADVICE, UPGRADE_ADVICE, NodeIdentity
from raft.disk.worker import resolve_future
from raft.errors import DataUnusable
from raft.ports import Slot
from raft.types import GroupId, HardState, NodeId, ReplicaId, Term

FORMAT: Final = 1
PROMISE_LAG_SECONDS: Final = 0.1
"""Maximum time by which the promise may lag behind synced entries."""

_HEAD: Final = Struct(">4sII")  # magic, body length, body checksum; the same in all formats
_MAGIC: Final = b"vow\n"
_REPLICA_PROMISE: Final = Struct(">4Q")  # gid, replica ID, term, vote


class ReplicaPromise(NamedTuple):
    """One replica's term and vote, as recorded in the promise."""

    gid: GroupId
    replica: ReplicaId
    hard_state: HardState


class Promise(NamedTuple):
    """The minimum state that the log database must contain."""

    sequence: int  # counts this node's promises, from 1
    identity: NodeIdentity
    write_number: int
    promises: tuple[ReplicaPromise, ...]


def encode_promise(
    sequence: int, identity: NodeIdentity, write_number: int, promises: Iterable[bytes]
) -> bytes:
    """Encode a promise for a slot. Each of `promises` was encoded when it last changed."""
    fields = (sequence, *identity, write_number, b"".join(promises))
    body = bytes([FORMAT]) + msgpack.packb(fields)
    return _HEAD.pack(_MAGIC, len(body), crc32(body)) + body


def encode_replica_promise(gid: GroupId, replica: ReplicaId, state: HardState) -> bytes:
    return _REPLICA_PROMISE.pack(gid, replica, *state)


def decode_promise(raw: bytes) -> Promise | None:
    """Decode a slot, or return None if it is empty, torn or corrupt.

    Trailing bytes are left over from an older, longer record and are ignored.

    Raises:
        DataUnusable: The slot is intact but has a newer format.
    """
    if len(raw) < _HEAD.size:
        return None
    magic, length, checksum = _HEAD.unpack_from(raw)
    body = raw[_HEAD.size : _HEAD.size + length]
    if magic != _MAGIC or len(body) != length or length < 1 or crc32(body) != checksum:
        return None
    if body[0] != FORMAT:
        raise DataUnusable(
            f"promise: the file has format {body[0]}, but this version reads format {FORMAT}. "
            f"{UPGRADE_ADVICE}"
        )
    try:
        sequence, cluster, node, write_number, promises = msgpack.unpackb(body[1:])
    except ValueError, msgpack.UnpackException:
        return None
    types = (type(sequence), type(cluster), type(node), type(write_number), type(promises))
    if types != (int, bytes, str, int, bytes) or len(cluster) != CLUSTER_BYTES:
        return None
    if len(promises) % _REPLICA_PROMISE.size or not (
        0 < sequence <= NUMBER_MAX and 0 <= write_number <= NUMBER_MAX
    ):
        return None
    return Promise(
        sequence,
        NodeIdentity(cluster, NodeId(node)),
        write_number,
        tuple(
            ReplicaPromise(GroupId(gid), ReplicaId(replica), HardState(Term(term), ReplicaId(vote)))
            for gid, replica, term, vote in _REPLICA_PROMISE.iter_unpack(promises)
        ),
    )


class PromiseSlots(NamedTuple):
    """The contents of the two slots."""

    promise: Promise | None  # the newest valid promise, if any
    slot: int  # the slot that holds it; the next promise goes to the other one
    valid: int  # the number of slots with a valid promise
    damaged: int  # the number of non-empty slots without one

    @property
    def written(self) -> bool:
        """Whether either slot was ever written."""
        return self.valid + self.damaged > 0


def find_promise(slots: Sequence[Slot]) -> PromiseSlots:
    """Read both slots and choose the newer valid promise."""
    raws = [slot.read() for slot in slots]
    best = None
    at = 1
    valid = 0
    for number, raw in enumerate(raws):
        promise = decode_promise(raw)
        if promise is not None:
            valid += 1
            if best is None or promise.sequence > best.sequence:
                best, at = promise, number
    return PromiseSlots(best, at, valid, sum(1 for raw in raws if raw) - valid)


def missing_promise_error() -> DataUnusable:
    return DataUnusable(
        "promise: both slots are damaged or missing, so the log cannot be checked for lost "
        f"writes. {REJOIN_ADVICE}"
    )


class PromiseWriter:
    """Writes promises, one at a time, as the log advances.

    A promise's sequence number is its *ticket*. A replica's messages wait for the ticket of the
    first promise that records its current term and vote.

    Args:
        slots: The two slots, which are written alternately.
        found: Their current contents. The next promise goes to the slot other than `found.slot`.
        write_number: The highest write number that is durable in the log.
    """

    def __init__(
        self,
        slots: tuple[Slot, Slot],
        identity: NodeIdentity,
        found: PromiseSlots,
        write_number: int,
    ) -> None:
        self._slots = slots
        self._identity = identity
        self._slot = found.slot
        # The tickets of the last promise started and of the last durable one.
        self._sequence = found.promise.sequence if found.promise is not None else 0
        self.written = self._sequence
        self._started_write_number = 0  # the write number in the last promise started
        self._promised_write_number = 0  # the write number in the last durable promise
        self._durable = write_number
        self._promises: dict[GroupId, bytes] = {}
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._writing: asyncio.Future[None] | None = None
        self._soon: asyncio.Handle | None = None  # starts a promise without delay
        self._later: asyncio.TimerHandle | None = None  # starts one within `PROMISE_LAG_SECONDS`
        self._needs_another = False  # whether another must follow the one being written

    def on_log_synced(self, write_number: int) -> None:
        """Record that the log is durable up to `write_number`, and schedule a promise for it."""
        self._durable = write_number
        if self._later is None and self._soon is None and not self._needs_another:
            loop = asyncio.get_running_loop()
            self._later = loop.call_later(PROMISE_LAG_SECONDS, self._start_write)

    def record_vote(self, gid: GroupId, replica: ReplicaId, state: HardState) -> int:
        """Include a durable term and vote in the next promise, and return its ticket."""
        self._promises[gid] = encode_replica_promise(gid, replica, state)
        return self._schedule_write()

    def remove_replica(self, gid: GroupId) -> int:
        """Omit a replica from future promises, once its removal is durable in the log.

        Returns:
            The ticket of the first promise without it.
        """
        self._promises.pop(gid, None)
        return self._schedule_write()

    def restore(self, promises: Iterable[ReplicaPromise]) -> None:
        """Initialize the terms and votes from the log database at startup."""
        for promise in promises:
            self._promises[promise.gid] = encode_replica_promise(*promise)

    def resolve_when_durable(self, ticket: int, done: "asyncio.Future[None]") -> None:
        """Resolve `done` once promise `ticket` is durable. Waiters are resolved in call order."""
        if ticket <= self.written:
            resolve_future(done, None)
        else:
            self._waiting.append((ticket, done))

    async def write_now(self) -> None:
        """Write a promise with everything recorded so far, and wait until it is durable."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.resolve_when_durable(self._schedule_write(), done)
        await done

    async def close(self) -> None:
        """Write a final promise if the latest one is out of date, then stop."""
        in_flight = self._writing is not None or self._soon is not None
        if in_flight or self._promised_write_number < self._durable:
            await self.write_now()
        self.abandon()

    def abandon(self) -> None:
        """Stop without another write, as a crash would."""
        for timer in (self._soon, self._later):
            if timer is not None:
                timer.cancel()

    def _schedule_write(self) -> int:
        """Schedule another promise and return its ticket."""
        if self._writing is not None:
            self._needs_another = True
        elif self._soon is None:
            # Run after the pending callbacks, so that replicas that vote together share one write.
            self._soon = asyncio.get_running_loop().call_soon(self._start_write)
        return self._sequence + 1

    def _start_write(self) -> None:
        if self._writing is not None:  # the timer fired during another write
            self._later, self._needs_another = None, True
            return
        self.abandon()
        self._soon, self._later, self._needs_another = None, None, False
        self._sequence += 1
        self._slot = 1 - self._slot
        self._started_write_number = self._durable
        record = encode_promise(
            self._sequence, self._identity, self._started_write_number, self._promises.values()
        )
        self._writing = self._slots[self._slot].write(record)
        self._writing.add_done_callback(self._on_written)

    def _on_written(self, writing: "asyncio.Future[None]") -> None:
        self._writing = None
        error = writing.exception()
        if error is None:
            self.written, self._promised_write_number = self._sequence, self._started_write_number
        waiting, self._waiting = self._waiting, []
        for ticket, done in waiting:
            if error is not None:
                if not done.done():
                    done.set_exception(error)
            elif ticket <= self.written:
                resolve_future(done, None)
            else:
                self._waiting.append((ticket, done))
        if self._needs_another and error is None:
            self._start_write()
