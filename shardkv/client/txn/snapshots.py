"""Consistent multi-key reads, using the cheapest of three strategies that works.

1. **One group serves all keys.** Its leader reads a whole frame at once, after one read barrier, so
   nothing is locked or logged.
2. **The keys span groups, or their values do not fit in one reply.** The client reads them, and
   then validates all versions in one transaction.
3. **Validation keeps failing because the keys change too often.** The client locks them first, for
   a few milliseconds (`LockedRead` in `large.py`). That blocks writers, but not readers or other
   snapshots.
"""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Final

from labrpc.backoff import exponential_delay
from labrpc.errors import RpcError, Unknown
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.types import NO_GROUP
from shardkv.client.engine.group_calls import Network
from shardkv.client.engine.inner_forms import value_row
from shardkv.client.engine.leaders import LeaderMoved
from shardkv.client.engine.operations import LOCKED_SECONDS_MAX, LOCKED_SECONDS_MIN
from shardkv.client.selection import select
from shardkv.client.txn.optimistic import (
    RetryPolicy,
    TransactionStore,
    transact,
)
from shardkv.client.txn.ranges import to_range
from shardkv.common.limits import SNAPSHOT_BYTES_MAX
from shardkv.common.transactions import Version
from shardkv.common.types import LOCKED, Row
from shardkv.errors import (
    CheckFailed,
    InvalidArgument,
    OutcomeUnknown,
    SessionError,
    Unavailable,
)
from shardkv.protocol.kv import (
    KV,
    BadFrame,
    FailureReason,
    Get,
    Status,
    decode_reply,
    encode_frame,
)

_new: Final = tuple.__new__  # Twice as fast as a NamedTuple's constructor.
CALL_SECONDS: Final = 1.0
CONCURRENT_READS: Final = 32
CONFLICTS_MAX: Final = 2
"""Number of failed validations after which a snapshot locks its keys first."""
_RETRIABLE_ERRORS: Final = (CheckFailed, OutcomeUnknown, SessionError)
"""Errors after which a snapshot is retried. It writes nothing, so unknown outcomes are harmless."""


async def snapshot(
    store: TransactionStore, keys: Sequence[bytes], timeout: object
) -> Sequence[Row]:
    """Implement `AsyncStore.snapshot`."""
    retry_policy, conflicts = store._internals.retry_policy(timeout), 0
    if len(keys) == 1:  # A frame with a single get could be served under a read lease.
        return await _read_all(store, keys, retry_policy)
    operations = store._internals.engine
    routing = await operations.routing(retry_policy.remaining)
    loop = asyncio.get_running_loop()
    while True:
        deadline = loop.time() + retry_policy.remaining
        # During a migration, the configuration does not say which group serves a shard. The engine
        # finds that out when it reads the keys below, so the next attempt asks the right group.
        groups = set(operations.locate([*map(routing, keys)]).values())
        result = await read_in_one_frame(operations.network, groups, keys, deadline)
        if isinstance(result, list):
            return [*map(value_row, keys, result, strict=True)]
        rows = await _read_all(store, keys, retry_policy)
        with suppress(*_RETRIABLE_ERRORS):
            if result is IncompleteReason.NEEDS_SPLIT and conflicts >= CONFLICTS_MAX:
                return await _read_locked(store, keys, rows, retry_policy)
            if result is IncompleteReason.NEEDS_SPLIT:
                conflicts += 1
                checks = [Version(key, row.version) for key, row in zip(keys, rows, strict=True)]
                await store.txn(checks, timeout=retry_policy.remaining)
                return rows
        await asyncio.sleep(retry_policy.next_backoff())


async def _read_locked(
    store: TransactionStore,
    keys: Sequence[bytes],
    seen: Sequence[Row],
    retry_policy: RetryPolicy,
) -> Sequence[Row]:
    """Read keys while they are locked. Raise `CheckFailed` if one was created or deleted since."""
    found: list[Row] = []

    async def read() -> None:
        found[:] = await _read_all(store, keys, retry_policy)

    exists = {key: bool(row.version) for key, row in zip(keys, seen, strict=True)}
    size = sum([len(row.value or b"") for row in seen])
    await store._internals.transactions().read_locked(exists, read, size, retry_policy.remaining)
    return found


async def snapshot_range(
    store: TransactionStore,
    prefix: bytes | str,
    start: bytes | str | None,
    end: bytes | str | None,
    timeout: float | None,
) -> dict[bytes, Row]:
    """Implement `AsyncStore.snapshot` for a range.

    One response of one group is a snapshot already. Any other range is listed by a transaction.
    """
    client, read = store._internals, to_range(prefix, start, end)
    policy, listed = client.retry_policy(timeout), None
    shards = await client.range_shards(read.key, policy.remaining)
    if len(set(client.engine.locate(shards).values())) == 1:
        selection = select(prefix, start, end)
        listed = await client.lists.read_at_once(selection, shards, policy.remaining)
    try:
        if listed is None:
            listed = await transact(
                store,
                lambda t: t.list(prefix, start=start, end=end),
                policy.remaining,
                reserves_at_once=True,
            )
    except OutcomeUnknown as unknown:  # It writes nothing.
        raise Unavailable(f"the snapshot was not confirmed: {unknown.cause or unknown}") from None
    return {key: value_row(key, _new(Row, (value, version))) for key, version, value in listed}


async def _read_all(
    store: TransactionStore, keys: Sequence[bytes], retry_policy: RetryPolicy
) -> list[Row]:
    """Read the keys a few at a time, so that memory use stays within the snapshot size limit."""
    found: list[Row] = []
    for at in range(0, len(keys), CONCURRENT_READS):
        batch = keys[at : at + CONCURRENT_READS]
        rows = await asyncio.gather(
            *[store._internals.read_row(key, retry_policy.remaining) for key in batch]
        )
        found += map(value_row, batch, rows, strict=True)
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
        except RpcError, BadFrame:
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
