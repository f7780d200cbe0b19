"""Executes the plans of `write_plan.py` on the client's event loop.

**Fencing: a former holder of a lock cannot write.** A write inside a lock's scope is a transaction
that checks the claim of every enclosing lock at its version. The next holder acquires a lock only
after that claim is gone, and therefore after all writes that were made under it.

No client can know beforehand that a write gives a record a new unique value. The shard rejects such
a write, and `retry_unique` then verifies the value and sends the same request again. Such puts
tend to come in runs, so the next one to that prefix first reads its guards. If they show that a
value is new, it saves the commit of a rejection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from shardkv.client.engine.arguments import positive_seconds
from shardkv.client.engine.operation import TICK_SECONDS
from shardkv.client.hinted_client import HintedClient
from shardkv.client.scope import current_scopes, fences_of, process_scopes
from shardkv.client.txn.optimistic import current_transaction
from shardkv.client.txn.ranges import RangeRead
from shardkv.client.txn.transaction import TransactionPending, Write
from shardkv.client.txn.transactions import Transactions
from shardkv.client.write_plan import (
    MUTATION,
    SINGLE,
    Route,
    Shape,
    WritePlan,
    WriteRequest,
    Written,
    plan_write,
    to_pending,
)
from shardkv.common.transactions import Range
from shardkv.errors import CheckFailed, LockLost, ShardKVError, UniqueCheckNeeded
from shardkv.protocol.commands import BatchWrite, Op
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.client.indexes.catalogs import IndexClient
    from shardkv.client.indexes.unique import UniqueWriter

    class WriteClient(IndexClient, Protocol):
        """The members of `ClientInternals` that a write needs."""

        hints: HintedClient
        loop: asyncio.AbstractEventLoop
        caches: frozenset[OpenCache]
        new_values_prefix: bytes

        @property
        def has_starting_watches(self) -> bool: ...
        async def wait_for_watches(self, keys: Sequence[bytes], timeout: float | None) -> None: ...
        def new_ticket(self) -> int: ...
        def transactions(self) -> Transactions: ...
        async def wait_for_replicas(
            self, keys: Iterable[bytes | str | Range], *, timeout: float | None = None
        ) -> int: ...


_BATCH: Final = Shape.BATCH  # An enum lookup takes 60 ns.
_DELETE: Final = Op.DELETE
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.


class OpenCache(Protocol):
    """A read cache (`recipes/cache.py`), which must learn of its client's own writes."""

    def _invalidate(self, name: bytes) -> None: ...
    def _invalidate_all(self, is_selected: Callable[[bytes], bool]) -> None: ...


async def write(client: WriteClient, request: WriteRequest, timeout: float | None) -> Written:
    """Plan and execute a write in the caller's scopes. Raise the errors of `Store.txn`."""
    routing = None
    try:
        if current_scopes() or process_scopes:
            fences = *fences_of(client, has_writes=bool(request.writes)), *request.fences
            request = request._replace(fences=tuple(dict.fromkeys(fences)))
            if (transaction := current_transaction(client, is_read=False)) is not None:
                return await transaction._write(plan_write(request, is_joined=True).request)
        if request.shape is _BATCH or client.has_starting_watches:
            seconds = positive_seconds(client.engine.resolve_timeout(timeout))
            started = client.loop.time()
            await client.wait_for_watches([each.key for each in request.writes], seconds)
            routing = await client.engine.routing(seconds)
            timeout = seconds_left(client, seconds, client.loop.time() - started)
        plan = plan_write(request, routing)
        if plan.waits_for_replicas:
            return await _write_to_all(client, plan, timeout)
        return await _execute(client, plan, timeout)
    except ShardKVError as error:
        if request.shape is SINGLE:
            error.operation = None  # A single write needs no index.
        raise


def seconds_left(client: WriteClient, timeout: float | None, elapsed: float) -> float:
    """Return what remains of a timeout, but enough for one more attempt. Thread-safe."""
    return max(TICK_SECONDS, client.engine.resolve_timeout(timeout) - elapsed)


def expects_new_value(client: WriteClient, plan: WritePlan) -> bool:
    """Return whether a plan is a put like the last one that needed verification. Thread-safe."""
    prefix, request = client.new_values_prefix, plan.request
    if not prefix or request.shape is not SINGLE or request.idempotency_key is not None:
        return False
    (write,) = request.writes
    is_put = type(write) is BatchWrite and write.op is Op.PUT
    return is_put and write.key.startswith(prefix) and plan.route is not Route.HINTED


async def _execute(client: WriteClient, plan: WritePlan, timeout: float | None) -> Written:
    started, left = client.loop.time(), timeout
    if client.new_values_prefix and expects_new_value(client, plan):
        writer = _unique_writer(client, plan, client.engine.resolve_timeout(timeout))
        if (predicted := await writer.predict_rejection(client.new_values_prefix)) is not None:
            return await writer.transact(predicted)
        client.new_values_prefix = b""
        left = seconds_left(client, timeout, client.loop.time() - started)
    try:
        return await send(client, plan, left)
    except UniqueCheckNeeded as rejection:
        seconds = seconds_left(client, timeout, client.loop.time() - started)
        return await retry_unique(client, plan, rejection, seconds)


async def send(client: WriteClient, plan: WritePlan, timeout: float | None) -> Written:
    """Send a plan until it is decided. A new unique value raises `UniqueCheckNeeded`."""
    route, request, _, _ = plan
    pending = to_pending(plan, client.loop.create_future(), client.new_ticket)
    try:
        if route is MUTATION:
            version = await client.engine.run(pending, timeout)
            client.hints.record_write(pending.key, version, pending.op is _DELETE)
            written: Written = _new(Written, ((version,), (), ""))
            return written
        if route is Route.HINTED:
            version, node = await client.hints.write(pending, timeout)
            return Written((version,), (), node)
        if isinstance(pending, TransactionPending):
            written = await _transact(client, request, pending, timeout)
        else:
            written = Written(tuple(await client.engine.run(pending, timeout)))
    finally:
        if client.caches:
            invalidate_written(client.caches, request.writes)
    client.hints.record_writes(request.writes, written.versions)
    return written


def invalidate_written(caches: frozenset[OpenCache], writes: Sequence[Write]) -> None:
    """Invalidate the keys of writes that may have been applied. Thread-safe."""
    for cache in caches:
        for write in writes:
            cache._invalidate(write.key)


async def _transact(
    client: WriteClient, request: WriteRequest, pending: TransactionPending, timeout: float | None
) -> Written:
    fences = request.fences
    for fence in fences:
        fence.check()
    try:
        return Written(*await client.transactions().transact(pending, timeout))
    except CheckFailed as error:
        if not fences:
            raise
        if error.check < len(fences):
            fences[error.check].lose()
            raise LockLost from None
        at = error.check - len(fences)
        raise CheckFailed(at, error.version, is_range=error.is_range) from None


async def retry_unique(
    client: WriteClient, plan: WritePlan, rejection: UniqueCheckNeeded, seconds: float
) -> Written:
    """Verify the new unique values for which a plan was rejected, and send its request again."""
    try:
        written = await _unique_writer(client, plan, seconds).transact(rejection)
    except ShardKVError as error:
        error.__suppress_context__ = True  # The rejection would only confuse a traceback.
        raise
    if plan.request.shape is SINGLE:
        client.new_values_prefix = plan.request.writes[0].key[: rejection.prefix_bytes]
    return written


def _unique_writer(client: WriteClient, plan: WritePlan, seconds: float) -> UniqueWriter:
    with fork_safe():  # Imported on first use.
        from shardkv.client.indexes.unique import UniqueWriter

    return UniqueWriter(client, plan.request, seconds)


async def _write_to_all(client: WriteClient, plan: WritePlan, timeout: float | None) -> Written:
    """Execute a plan, and wait for the replicas of every shard that it involves."""
    from shardkv.client.replica_waits import write_to_all  # Imported on first use.

    request, seconds = plan.request, client.engine.resolve_timeout(timeout)
    keys: list[bytes | Range] = [write.key for write in request.writes]
    keys += [fence.claim for fence in request.fences]
    keys += [
        Range(each.key) if isinstance(each, RangeRead) else each.key for each in request.checks
    ]
    return await write_to_all(client, keys, _execute(client, plan, seconds), seconds)
