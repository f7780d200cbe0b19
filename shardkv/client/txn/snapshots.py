"""Consistent multi-key reads, using the cheapest of three strategies that works.

1. **One group serves all keys.** Its leader reads a whole frame at once, after one read barrier, so
   nothing is locked or logged.
2. **The keys span groups, or their values do not fit in one reply.** The client reads them, and
   then validates all versions in one transaction.
3. **Validation keeps failing because the keys change too often.** The client locks them first, for
   a few milliseconds (`LockedSnapshot`). Every shard except the home shard prepares a part that
   checks only whether its keys exist, which blocks writers but not readers. The client then reads
   all rows, and the `Commit` validates the versions of the home shard's keys. At that instant, all
   rows are as they were read.

If a key in the home shard is written faster than it can be read and validated, the last step never
succeeds. A second transaction then locks the home shard's keys (`HomeShardLock`). It has a
different home shard and is never committed. Correctness does not depend on it: if it is resolved
early, a check fails and the snapshot restarts.

These coordinators wait while holding locks, namely for shards that other transactions are about to
write. This cannot deadlock, because a transaction that meets a snapshot's lock releases all of its
own, and snapshot locks do not exclude each other. A large transaction (`large.py`) waits too, but
every wait ends after `PREPARE_ATTEMPTS_MAX` attempts.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Generator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any, Final

from labrpc.backoff import exponential_delay
from labrpc.errors import RpcError, Unknown
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId
from shardkv.client.engine.group_calls import Network
from shardkv.client.engine.inner_forms import value_row
from shardkv.client.engine.leaders import LeaderMoved
from shardkv.client.engine.operations import LOCKED_SECONDS_MAX, LOCKED_SECONDS_MIN, Operations
from shardkv.client.txn.coordinator import (
    PREPARE_SECONDS,
    AllocatedId,
    Await,
    Coordinator,
    Pause,
    PrepareAll,
    Release,
    RunInBackground,
    Step,
)
from shardkv.client.txn.optimistic import RetryPolicy, TransactionStore, transact
from shardkv.client.txn.transaction import ShardPart, Write, WriteResults, split_by_shard
from shardkv.common.limits import SNAPSHOT_BYTES_MAX
from shardkv.common.routing import Routing
from shardkv.common.transactions import TxnResult, Version
from shardkv.common.types import LOCKED, Answer, Code, Row
from shardkv.errors import (
    CheckFailed,
    InvalidArgument,
    OutcomeUnknown,
    SessionError,
    ShardKVError,
    Unavailable,
)
from shardkv.protocol.commands import Check, CheckKind, Participant
from shardkv.protocol.kv import (
    KV,
    BadFrame,
    FailureReason,
    Get,
    Status,
    decode_reply,
    encode_frame,
)

CALL_SECONDS: Final = 1.0
CONCURRENT_READS: Final = 32
CONFLICTS_MAX: Final = 2
"""Number of failed validations after which a snapshot locks its keys first."""
_RETRIABLE_ERRORS: Final = (CheckFailed, OutcomeUnknown, SessionError)
"""Errors after which a snapshot is retried. It writes nothing, so unknown outcomes are harmless."""

Read = Callable[[], Awaitable[Sequence[Row]]]


async def snapshot(
    clerk: TransactionStore,
    operations: Operations,
    read_locked: Callable[[Sequence[bytes], Sequence[Row], Read, float], Awaitable[Sequence[Row]]],
    keys: Sequence[bytes],
    timeout: object,
) -> Sequence[Row]:
    """Implement `AsyncStore.snapshot`. `read_locked` is `Transactions.snapshot`."""
    retry_policy, conflicts = clerk._internals.retry_policy(timeout), 0
    if len(keys) == 1:  # A frame with a single get could be served under a read lease.
        return await _read_all(clerk, keys, retry_policy)
    network = operations.network
    routing = await operations.routing(retry_policy.remaining)
    loop = asyncio.get_running_loop()
    while True:
        deadline = loop.time() + retry_policy.remaining
        # During a migration, the configuration does not say which group serves a shard. The engine
        # finds that out when it reads the keys below, so the next attempt asks the right group.
        groups = set(operations.locate([*map(routing, keys)]).values())
        result = await read_in_one_frame(network, groups, keys, deadline)
        if isinstance(result, list):
            return [*map(value_row, keys, result)]
        rows = await _read_all(clerk, keys, retry_policy)
        with suppress(*_RETRIABLE_ERRORS):
            if result is IncompleteReason.NEEDS_SPLIT and conflicts >= CONFLICTS_MAX:
                read = partial(_read_all, clerk, keys, retry_policy)
                return await read_locked(keys, rows, read, loop.time() + retry_policy.remaining)
            if result is IncompleteReason.NEEDS_SPLIT:
                conflicts += 1
                checks = [Version(key, row.version) for key, row in zip(keys, rows, strict=True)]
                await clerk.txn(checks, timeout=retry_policy.remaining)
                return rows
        await asyncio.sleep(retry_policy.next_backoff())


async def snapshot_range(
    clerk: TransactionStore, prefix: Any, start: Any, end: Any, timeout: Any
) -> dict[bytes, Row]:
    """Implement `AsyncStore.snapshot` for a range, as a transaction that only lists it.

    The arguments are not validated yet, and narrower types would make the compiled build raise
    `TypeError` instead of `InvalidArgument`.
    """
    try:
        listed = await transact(
            clerk, lambda t: t.list(prefix, start=start, end=end), timeout, reserves_at_once=True
        )
    except OutcomeUnknown as unknown:  # It writes nothing.
        raise Unavailable(f"the snapshot was not confirmed: {unknown.cause or unknown}") from None
    return {entry.key: value_row(entry.key, Row(entry.value, entry.version)) for entry in listed}


async def _read_all(
    clerk: TransactionStore, keys: Sequence[bytes], retry_policy: RetryPolicy
) -> list[Row]:
    """Read the keys a few at a time, so that memory use stays within the snapshot size limit."""
    found: list[Row] = []
    for at in range(0, len(keys), CONCURRENT_READS):
        batch = keys[at : at + CONCURRENT_READS]
        rows = await asyncio.gather(
            *[clerk._internals.read_row(key, retry_policy.remaining) for key in batch]
        )
        found += map(value_row, batch, rows)
        size = sum(len(row.value or b"") for row in found)
        if size > SNAPSHOT_BYTES_MAX:
            raise InvalidArgument(
                f"the values of a snapshot must total at most {SNAPSHOT_BYTES_MAX} bytes"
            )
    return found


class IncompleteReason(Enum):
    """The reason why a single frame did not return all rows."""

    NEEDS_SPLIT = auto()  # The keys span groups, or the values are too large for a frame or link.
    TRANSIENT = auto()  # A transient failure.


async def read_in_one_frame(
    network: Network, groups: Collection[GroupId], keys: Sequence[bytes], until: float
) -> list[Row] | IncompleteReason:
    """Read the keys at a single point in time with one frame, or return why that failed.

    Args:
        groups: The groups that are believed to serve the keys. A wrong guess is safe, because a
            group returns no row of a shard that it does not serve.
        until: The deadline in loop time.
    """
    loop = asyncio.get_running_loop()
    view = await network.view(False, False)
    if view is None:
        return IncompleteReason.TRANSIENT
    gid, *others = groups
    if others:
        return IncompleteReason.NEEDS_SPLIT
    members = network.members(view, gid) if gid != NO_GROUP else ()
    to = network.leaders.known.get(gid) or (members[0] if members else None)
    if to is None:
        return IncompleteReason.TRANSIENT
    frame = encode_frame(gid, view.config.number, [Get(key) for key in keys])
    retries = 0
    while loop.time() < until:
        try:
            left = min(CALL_SECONDS, until - loop.time())
            reply = decode_reply(
                await network.leaders.call(network.transport, gid, to, KV, frame, left)
            )
        except LeaderMoved as moved:
            to = moved.leader
            continue
        except Unknown:  # The response may be too large ever to arrive in time.
            return IncompleteReason.NEEDS_SPLIT
        except (RpcError, BadFrame):
            return IncompleteReason.TRANSIENT
        if reply.status is Status.NOT_LEADER and reply.leader is not None and reply.leader.address:
            if reply.leader.address == to:
                return IncompleteReason.TRANSIENT
            to = Address(reply.leader.address)
            continue
        rows = [result for result in reply.results if isinstance(result, Row)]
        if len(rows) == len(keys):
            return rows
        if FailureReason.REPLY_FULL in reply.results:
            return IncompleteReason.NEEDS_SPLIT
        if LOCKED not in reply.results:
            return IncompleteReason.TRANSIENT
        await asyncio.sleep(exponential_delay(retries, LOCKED_SECONDS_MIN, LOCKED_SECONDS_MAX))
        retries += 1  # Read all keys again, so that they are from one instant.
    return IncompleteReason.TRANSIENT


PREPARE_ATTEMPTS_MAX: Final = 40
"""Number of attempts to prepare a shard that others have locked, usually for milliseconds."""
PREPARE_RETRY_SECONDS: Final = 0.004
HOME_LOCK_SECONDS: Final = 1.0
"""How long the home shard's keys stay locked. After 2 seconds, their leader would resolve it."""


class WaitingCoordinator(Coordinator):
    """A coordinator that waits briefly for locked keys instead of aborting."""

    def __init__(
        self, shares: Sequence[ShardPart], writes: Sequence[Write] = (), **kwargs: Any
    ) -> None:
        super().__init__(shares, writes, **kwargs)
        self._home_part_only = True
        self._prepare_seconds = PREPARE_SECONDS

    @property
    def queue_keys(self) -> tuple[bytes, ...]:
        return ()  # It already waits for writers, and queuing for so many keys would take long.

    def _prepare(
        self, allocated: AllocatedId, remote: Sequence[ShardPart], tally: WriteResults
    ) -> "Generator[Step, Any, tuple[bool, ShardKVError | None]]":
        return self._prepare_with_retry(allocated, remote, tally)

    def _prepare_with_retry(
        self, allocated: AllocatedId, remote: Sequence[ShardPart], tally: WriteResults
    ) -> "Generator[Step, Any, tuple[bool, ShardKVError | None]]":
        """Prepare these parts concurrently, and retry those whose keys are locked."""
        left = list(remote)
        for attempt in range(PREPARE_ATTEMPTS_MAX):
            seconds = min(self._prepare_seconds, self._remaining)
            parts = tuple([share.part for share in left])
            replies = yield PrepareAll(allocated, parts, seconds, self._in_pieces)
            locked = [
                share
                for share, reply in zip(left, replies, strict=True)
                if isinstance(reply, Answer) and reply.code is Code.LOCK_CONFLICT
            ]
            others = [
                (share, reply)
                for share, reply in zip(left, replies, strict=True)
                if share not in locked
            ]
            is_ready, error = self._check_prepared(
                [share for share, _ in others], [reply for _, reply in others], tally
            )
            if not is_ready or not locked:
                return is_ready, error
            left = locked
            if self._remaining <= 0:
                break
            yield Pause(self._rng.uniform(0, PREPARE_RETRY_SECONDS * min(attempt + 1, 4)))
        return False, self._abort_error(left, Answer(Code.LOCK_CONFLICT))


class LockedSnapshot(WaitingCoordinator):
    """A coordinator that reads keys while they are locked. This class performs no I/O.

    Args:
        keys: The keys, without duplicates.
        seen: The rows from the last read, which determine whether each key exists.
        read: Reads all keys, in this order.
        kwargs: Further arguments for `Coordinator`.
    """

    def __init__(
        self,
        keys: Sequence[bytes],
        seen: Sequence[Row],
        read: Read,
        routing: Routing,
        **kwargs: Any,
    ) -> None:
        checks = [
            Check(CheckKind.VERSION, key, None if row.version else 0)
            for key, row in zip(keys, seen, strict=True)
        ]
        size = sum([len(row.value or b"") for row in seen])
        super().__init__(split_by_shard(checks, (), routing), size=size, **kwargs)
        self._keys = keys
        self._read = read
        self.rows: Sequence[Row] = ()
        """The rows from the last read."""

    def home_lock(
        self, nshards: int, callback: Callable[[], Awaitable[object]], **kwargs: Any
    ) -> "HomeShardLock":
        """Return a coordinator that locks the home shard's keys while `callback` retries."""
        home = self._parts[0]
        next_shard = ShardId((home.part.shard + 1) % nshards)
        other = self._parts[1].part.shard if len(self._parts) > 1 else next_shard
        return HomeShardLock(home, other, callback, **kwargs)

    def _commit_parts(
        self, local: Sequence[ShardPart]
    ) -> "Generator[Step, Any, Sequence[ShardPart] | ShardKVError]":
        rows = yield Await(self._read)
        if isinstance(rows, ShardKVError):
            return rows
        self.rows = rows
        versions = {key: row.version for key, row in zip(self._keys, rows, strict=True)}
        return [_with_version_checks(share, versions) for share in local]


def _with_version_checks(share: ShardPart, versions: Mapping[bytes, int]) -> ShardPart:
    keys = [check.key for check in share.part.checks]
    checks = [Check(CheckKind.VERSION, key, versions[key]) for key in keys]
    return share._replace(part=share.part._replace(checks=tuple(checks)))


class HomeShardLock(WaitingCoordinator):
    """Locks keys in one shard while a callback runs, and then aborts to release them.

    Args:
        home: The keys to lock.
        other: This transaction's nominal home shard, which only provides its ID.
        callback: The callback.
        kwargs: Further arguments for `Coordinator`.
    """

    def __init__(
        self,
        home: ShardPart,
        other: ShardId,
        callback: Callable[[], Awaitable[object]],
        **kwargs: Any,
    ) -> None:
        super().__init__((ShardPart(Participant(other, (), ()), (), ()), home), **kwargs)
        self._callback = callback

    def _decide(
        self,
        allocated: AllocatedId,
        local: Sequence[ShardPart],
        remote: Sequence[ShardPart],
        tally: WriteResults,
    ) -> "Generator[Step, Any, TxnResult | ShardKVError | None]":
        outcome = yield Await(self._callback)
        yield Release(allocated)  # W1: no `Commit` was sent with this ID, and none will be.
        yield RunInBackground(self._send_outcome(allocated.id, remote, committed=False))
        if isinstance(outcome, ShardKVError):
            return self._abort_error(remote, outcome)
        return tally.result
