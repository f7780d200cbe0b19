"""Blocking transactions and batches, whose first attempt runs on the calling thread.

A transaction within one group is a single command, so `CallingThread` sends it as it sends a put,
and the invariants in `calling_thread.py` hold for it. Two-phase commit runs only on the event loop.

**A transaction is applied atomically and at most once.** Two-phase commit gives it a new ID, which
the group cannot match with that of the single command. It therefore starts in only two cases: the
command was never sent, or the engine has raised `Replan`. If a shard moves while an attempt is
unanswered, the engine raises that only after the home shard has permanently ruled the command out.
Any other exception, including an interrupt, ends the call without a retry.

The calling thread's view of the groups may be out of date. That is safe, because a group rejects
the command unless it serves every shard, and two-phase commit also works within one group.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from itertools import starmap
from typing import Any

from labrpc.clock import monotonic
from shardkv.client.blocking import LoopCaller
from shardkv.client.clerk import Clerk, batch_writes
from shardkv.client.engine.arguments import (
    check_session,
    idempotency_digest,
    idempotency_key_from_alias,
    positive_seconds,
)
from shardkv.client.engine.operation import BatchPending, Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.txn.transaction import (
    TransactionPending,
    TtlPending,
    build_transaction,
    to_operations,
    to_wire_check,
    to_wire_write,
)
from shardkv.client.txn.transactions import Replan, Transactions
from shardkv.errors import NotOneShard, UniqueCheckNeeded
from shardkv.protocol.commands import IdempotencyKey
from shardkv.transactions import TxnCheck, TxnResult, TxnWrite
from shardkv.types import BatchOperation, KeyVersion


class BlockingTransactions:
    """The transactions of one client, for any number of threads. `Clerk` documents the calls.

    Args:
        run: Runs a single command to completion, and returns or raises its result.
        on_loop: Runs a coroutine function on the client's event loop, and waits for it.
        unsent: The placeholder for the future of an operation that has not reached an engine.
    """

    def __init__(
        self,
        clerk: Clerk,
        run: Callable[[Operations, Pending, float | None], Any],
        on_loop: LoopCaller,
        unsent: asyncio.Future[Any],
    ) -> None:
        self._run = run
        self._on_loop = on_loop
        self._unsent = unsent
        self._internals = clerk._internals
        self._cluster = self._internals.cluster
        self._hints = self._internals.hints
        self._shared = self._internals.engine.shared
        self._engines: dict[str, Transactions] = {}  # By RPC method.

    def txn(
        self,
        checks: Iterable[TxnCheck],
        writes: Iterable[TxnWrite] = (),
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        conditions = tuple(starmap(to_wire_check, enumerate(to_operations(checks, "checks"))))
        changes = tuple(starmap(to_wire_write, enumerate(to_operations(writes, "writes"))))
        pending = build_transaction(self._unsent, conditions, changes)
        pending.read_session = check_session(session, self._cluster)
        done = self._transact_unique(pending, timeout)
        self._hints.record_writes(changes, done.versions)
        return done

    def batch(
        self,
        operations: Iterable[BatchOperation],
        *,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        once: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> Sequence[KeyVersion]:
        if once is not None:
            idempotency_key = idempotency_key_from_alias(once, idempotency_key)
        writes = batch_writes(operations)
        digest = idempotency_digest(idempotency_key)
        session = check_session(session, self._cluster)
        pending: TransactionPending
        if any(write.ttl_ms is not None for write in writes):
            pending = TtlPending(self._unsent, writes, digest)
        else:
            batch = BatchPending(self._unsent, writes, digest)
            started = monotonic()
            batch.read_session = session
            try:
                return self._hints.record_writes(writes, self._write_to_one_shard(batch, timeout))
            except NotOneShard:  # Nothing was sent.
                if digest is not None:
                    raise
            except UniqueCheckNeeded as error:
                if digest is not None:
                    raise
                left = self._internals.seconds_left(timeout, monotonic() - started)
                done = self._on_loop(self._internals.write_unique, error, (), writes, session, left)
                return self._hints.record_writes(writes, done.versions)
            timeout = self._internals.engine.resolve_timeout(timeout) - (monotonic() - started)
            pending = build_transaction(self._unsent, (), writes)
        pending.read_session = session
        return self._hints.record_writes(writes, self._transact_unique(pending, timeout).versions)

    def engine_for(self, pending: TransactionPending) -> Transactions:
        """Return a transaction's engine, which the event loop creates on first use."""
        method = pending.method
        engine = self._engines.get(method)
        if engine is None:
            engine = self._engines[method] = self._on_loop(self._create_engine, method)
        return engine

    def _write_to_one_shard(
        self, batch: BatchPending, timeout: float | None
    ) -> Sequence[KeyVersion]:
        """Apply a batch, or raise `NotOneShard`, if possible without waking the event loop."""
        shared, engine = self._shared, self._internals.engine
        if shared.tracer is not None and batch not in shared.contexts:
            with shared.tracer.span(batch, shared.contexts):
                return self._write_to_one_shard(batch, timeout)
        if timeout is not None:
            positive_seconds(timeout)
        if (routing := shared.view.routing) is not None:
            batch.shard = batch.locate_shard(routing)
        versions: Sequence[KeyVersion] = self._run(engine, batch, timeout)
        return versions

    def _transact_unique(self, pending: TransactionPending, timeout: float | None) -> TxnResult:
        """Run a transaction, and verify its new unique values if a shard asks for that."""
        started, internals = monotonic(), self._internals
        try:
            return self._transact(pending, timeout)
        except UniqueCheckNeeded as error:
            if pending.idempotency_key is not None:
                raise
            left = internals.seconds_left(timeout, monotonic() - started)
            arguments = pending.checks, pending.writes, pending.read_session, left
            return self._on_loop(internals.write_unique, error, *arguments)

    def _transact(self, pending: TransactionPending, timeout: float | None) -> TxnResult:
        """Return or raise the result of a transaction, as `Transactions.transact` does."""
        shared = self._shared
        if shared.tracer is not None and pending not in shared.contexts:
            with shared.tracer.span(pending, shared.contexts):
                return self._transact(pending, timeout)
        engine = self.engine_for(pending)
        routing, config = shared.view.routing, shared.view.config
        if pending.ranges and routing is not None and config is not None:
            pending.plan_ranges(routing, len(config.shards), shared.new_ticket)
        if pending.is_large or (pending.ranges and not pending.ticket):
            return self._on_loop(_transact_on_loop, engine, pending, timeout)
        started, seconds = monotonic(), engine.resolve_timeout(timeout)
        if not engine.is_known_cross_group(pending) or not seconds > 0:
            try:
                done: TxnResult = self._run(engine, pending, timeout)
            except Replan:
                pass
            else:
                return done
        return self._on_loop(_coordinate, engine, pending, started + seconds)

    async def _create_engine(self, method: str) -> Transactions:
        return self._internals.transaction_engine(method)


async def _transact_on_loop(
    engine: Transactions, pending: TransactionPending, timeout: float | None
) -> TxnResult:
    engine.check_open()
    pending.future = asyncio.get_running_loop().create_future()  # It had only the placeholder.
    return await engine.transact(pending, timeout)


async def _coordinate(
    engine: Transactions, pending: TransactionPending, deadline: float
) -> TxnResult:
    """Run two-phase commit until a `monotonic` deadline."""
    engine.check_open()
    remaining = deadline - monotonic()
    return await engine.coordinate(pending, asyncio.get_running_loop().time() + remaining)
