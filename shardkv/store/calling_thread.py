"""Blocking gets, writes and small transactions that run on the calling thread.

Handing a call to the event loop's thread and back costs more than the call itself. So the calling
thread makes the *first attempt* of an operation on its own, with three things that it borrows:

- a route from the engine (`Operations.borrow_route`): the link to the key's group, and its leader;
- a connection to that leader from the transport (`BlockingPool.borrow`);
- for a write, the shard's session from the engine (`Operations.borrow_session`).

If one of them is not available, the engine runs the whole operation. If the attempt does not end in
success or a failed condition, the engine continues from its outcome (`Operations.resume`), exactly
as if it had sent the frame itself. Retries, redirects, leader changes, shard moves and their errors
therefore exist only in the engine. While a reply is late, the event loop looks for a new leader
(`engine/leaders.py`), and the attempt ends if it finds one. While the leader is saturated, a get
may try a follower first (`follower_reads.py`). A call inside a transaction joins it here.

Invariants:

- **A write is applied at most once.** It gets one session and sequence number, and the calling
  thread sends it only once.
- **A write that may have been sent is retried only under that number.** The engine receives the
  numbered `Pending` itself. If the caller is interrupted, the write is not retried at all, and its
  number is never used again.
- **A session has one user at a time.** The thread either gives it back or hands it to the engine,
  never both. An interrupt at the wrong moment loses the session, and the engine opens another.
- **A fenced write is checked by the servers**, because its command contains the checks of its locks
  (`writer.py`). Only the event loop may mark a lock as lost, so it takes over if a lock is in doubt
  or a check fails.
- **A late reply never answers another call.** See `labrpc/grpc/client/blocking.py`.

Nothing here takes a lock, so a signal handler may call the client in the middle of a call.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from labrpc.calls import CONTROL, ControlMethod
from labrpc.clock import monotonic
from labrpc.errors import RpcError, Unknown, Unreachable
from labrpc.transport import Address
from raft.host.background import start_background_task
from raft.types import GroupId
from shardkv.client.blocking import LoopCaller, current_transaction
from shardkv.client.bulk_reads import get_cached_values, plan_frames, reply_seconds
from shardkv.client.engine.arguments import check_session, collection_items, encode_key
from shardkv.client.engine.inner_forms import value_row
from shardkv.client.engine.leader_link import FRAME_OPERATIONS, Attempt, LeaderLink
from shardkv.client.engine.leaders import LATE_SECONDS_MIN
from shardkv.client.engine.operation import TICK_SECONDS, Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.loop_thread import Inbox
from shardkv.client.scope import current_scopes, fences_of, process_scopes
from shardkv.client.scope_inheritance import caller_scopes
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.client.txn.optimistic import read_any_row
from shardkv.client.txn.transaction import (
    Replan,
    TransactionPending,
    translate_rejection,
)
from shardkv.client.write_plan import (
    MUTATION,
    SINGLE,
    Route,
    WritePlan,
    WriteRequest,
    Written,
    add_request,
    batch_request,
    plan_write,
    removal_request,
    single_request,
    to_pending,
    txn_request,
)
from shardkv.client.writer import expects_new_value, invalidate_written, retry_unique, seconds_left
from shardkv.common.transactions import TxnResult
from shardkv.common.types import KEEP, Answer, Code, Keep, KeyVersion, Row
from shardkv.errors import CheckFailed, ShardKVError, UniqueCheckNeeded
from shardkv.protocol.answer_errors import OF_A_TRANSACTION, error_of
from shardkv.protocol.commands import REMOVAL_FORMAT, IdempotencyKey, Op
from shardkv.protocol.consistency import Consistency, reading
from shardkv.protocol.kv import BadFrame, Reply
from shardkv.store.async_store import AsyncStore
from shardkv.store.follower_reads import REPLY_SECONDS, FollowerReads
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from labrpc.grpc.client.blocking import BlockingConnection
    from labrpc.grpc.client.blocking_pool import BlockingPool
    from shardkv.client.listing import ListPage
    from shardkv.client.txn.transactions import Transactions
    from shardkv.store.blocking_lists import BlockingLists, FetchPages

THREADS_MAX: Final = 8
"""While more threads than this are in a call, all of them use the engine.

The engine batches their operations into shared frames, which then costs both the client and the
leader less than one frame per call.
"""

_LINEARIZABLE: Final = Consistency.LINEARIZABLE  # Enum lookups are slow.
_PUT: Final = Op.PUT
_DELETE: Final = Op.DELETE
_HINTED: Final = Route.HINTED
_OK: Final = Code.OK
_FINAL: Final = (Code.OK, Code.VERSION_MISMATCH, *OF_A_TRANSACTION)
_NOT_SENT: Final = object()
"""The result of an attempt that could not borrow what it needs."""
type Begin = Callable[[], asyncio.Future[Any]]
"""Passes an operation to the engine. It must be called on the event loop."""


class _Unfinished(NamedTuple):
    """The result of an attempt that the engine must continue, until a `monotonic` deadline."""

    link: LeaderLink
    attempt: Attempt
    deadline: float
    late: "list[BlockingConnection]"
    """The connection, if any, on which the attempt's reply may still arrive.

    The event loop removes it, so that an exception's stack frames cannot keep it open.
    """


class CallingThread:
    """The blocking calls of one client, for any number of threads. `AsyncStore` documents them.

    Create it on the client's event loop.

    Args:
        on_loop: Runs a coroutine function on that loop, and waits for it.
    """

    def __init__(self, store: AsyncStore, pool: "BlockingPool", on_loop: LoopCaller) -> None:
        self._store = store
        self._pool = pool
        self._on_loop = on_loop
        self._client = store._internals
        self._cluster = store.session().cluster
        self._engine = store._internals.engine
        self._hints = store._internals.hints
        self._seconds = self._engine.resolve_timeout(None)
        self._tracer = self._engine.shared.tracer
        self._contexts = self._engine.shared.contexts
        self._leaders = self._engine.shared.leaders
        self._threads: set[int] = set()  # Threads that are currently in a call.
        self._inbox = Inbox()
        self._loop_thread = get_ident()
        self._follower_reads = FollowerReads(self._engine.network.rng)
        self._loop = asyncio.get_running_loop()
        self._clock_offset = self._loop.time() - monotonic()  # Sessions use the loop's clock.
        # An operation gets a future of its own only if it reaches the engine.
        self._unsent: asyncio.Future[Any] = self._loop.create_future()
        self._unsent.cancel()
        self._lists: BlockingLists | None = None
        self._transactions: Transactions | None = None

    @property
    def lists(self) -> "BlockingLists":
        if self._lists is None:
            self._lists = self._on_loop(self._new_lists)
        return self._lists

    def list_page(self, *arguments: Any, **options: Any) -> "ListPage":
        refuse_in_transaction(self._client, "list_page", is_read=True, thread=get_ident())
        return self.lists.list_page(*arguments, **options)

    def get(
        self,
        key: bytes | str,
        default: object = None,
        *,
        consistency: Consistency | str = _LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> object:
        is_plain = consistency is _LINEARIZABLE and max_age is None and session is None
        if is_plain and not self._hints.tracks_reads and not current_scopes():
            row = value_row(key, self._read(encode_key(key), timeout))
        else:
            row = self.get_row(
                key, consistency=consistency, max_age=max_age, session=session, timeout=timeout
            )
        return default if row.value is None else row.value

    def get_row(
        self,
        key: bytes | str,
        *,
        consistency: Consistency | str = _LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Row:
        how = reading(consistency, max_age)
        transaction = current_transaction(self._client, is_read=True) if current_scopes() else None
        if transaction is not None:
            transaction.notes.attempt.add_session(check_session(session, self._cluster))
            return value_row(key, transaction._row(encode_key(key)))
        if how.consistency is not _LINEARIZABLE or self._hints.tracks_reads:
            return self._on_loop(
                self._store.get_row,
                key,
                consistency=consistency,
                max_age=max_age,
                session=session,
                timeout=timeout,
            )
        if session is None:
            return value_row(key, self._read(encode_key(key), timeout))
        pending = Pending(self._unsent, encode_key(key))
        pending.read_session = check_session(session, self._cluster)
        return value_row(key, self._run(self._engine, pending, timeout))

    def _read(self, key: bytes, timeout: float | None) -> Row:
        """Do a linearizable read without a session."""
        row: Row = self._run(self._engine, Pending(self._unsent, key), timeout)
        return row

    def read_any_row(self, key: bytes, seconds: float) -> Row:
        """Read a key for a transaction. See `optimistic.read_any_row`."""
        if self._hints.tracks_reads:
            return self._on_loop(read_any_row, self._store, key, seconds)
        return self._read(key, seconds)

    def read_row(self, key: bytes, timeout: float | None = None) -> Row:
        pending = Pending(self._unsent, key)
        pending.read_session = ReadSession(self._cluster)  # See `ClientInternals.read_row`.
        row: Row = self._run(self._engine, pending, timeout)
        return row

    def get_many(self, keys: Iterable[Any], **options: Any) -> dict[Any, bytes | None]:
        wanted, timeout, started = collection_items(keys), options.get("timeout"), monotonic()
        ask_engine: Callable[..., Awaitable[dict[Any, bytes | None]]] = self._store.get_many
        is_joined = current_transaction(self._client, is_read=True) is not None
        if options.keys() - {"timeout"} or self._hints.tracks_reads or is_joined or not wanted:
            return self._on_loop(ask_engine, wanted, **options)
        values, missing = self._read_many(wanted, timeout)
        if missing:
            if self._engine.resolve_timeout(timeout) > 0:
                timeout = seconds_left(self._client, timeout, monotonic() - started)
            values.update(self._on_loop(ask_engine, missing, timeout=timeout))
        return values

    def _read_many(
        self, keys: Sequence[Any], timeout: float | None
    ) -> tuple[dict[Any, bytes | None], list[Any]]:
        """Read keys that fit in one frame. Return their values, and the keys that remain."""
        seconds, thread = self._engine.resolve_timeout(timeout), get_ident()
        is_possible = seconds > 0 and self._tracer is None and thread != self._loop_thread
        if not is_possible or len(keys) > FRAME_OPERATIONS or len(self._threads) >= THREADS_MAX:
            return {}, [*keys]
        if len(frames := plan_frames(self._engine, keys, self._unsent)) != 1:
            return {}, [*keys]
        link, leader, _ = frame = frames[0]
        if (connection := self._pool.borrow(leader)) is None:
            self._call_soon(self._pool.maybe_grow, leader)
            return {}, [*keys]
        rows: dict[bytes, Row] = {}
        try:
            self._threads.add(thread)
            is_replaced = partial(self._is_replaced, link.gid, leader, monotonic())
            body = connection.call(link.method, frame.encode(), reply_seconds(seconds), is_replaced)
            frame.add_rows(body, rows)
        except RpcError, BadFrame:
            self._call_soon(self._pool.drop_idle, leader)
        finally:
            self._threads.discard(thread)
            self._pool.release(connection)
            del connection  # The caller may keep an exception, and with it this stack frame.
        return get_cached_values(rows.get, keys)

    def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = None,
        if_version: int | None = None,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        options = session, idempotency_key, consistency, self._cluster
        request = single_request(_PUT, key, value, ttl, if_version, *options)
        return KeyVersion(self.write(request, timeout).versions[0])

    def append(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = KEEP,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        options = session, idempotency_key, None, self._cluster
        request = single_request(Op.APPEND, key, value, ttl, None, *options)
        return KeyVersion(self.write(request, timeout).versions[0])

    def delete(
        self,
        key: bytes | str,
        *,
        if_version: int | None = None,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> None:
        options = session, idempotency_key, consistency, self._cluster
        self.write(single_request(_DELETE, key, b"", None, if_version, *options), timeout)

    def delete_many(
        self,
        keys: Iterable[Any],
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> dict[Any, bool]:
        keys = collection_items(keys)
        if len(keys) != 1 or not self._engine.shared.view.has_level(REMOVAL_FORMAT):
            return self._on_loop(self._store.delete_many, keys, session=session, timeout=timeout)
        request = removal_request(encode_key(keys[0]), session, self._cluster)
        try:
            return {keys[0]: bool(self.write(request, timeout).numbers[0])}
        except ShardKVError as error:
            error.deleted = 0
            raise

    def add(
        self,
        key: bytes | str,
        number: int = 1,
        *,
        ttl: float | timedelta | Keep | None = KEEP,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> int | None:
        request = add_request(key, number, ttl, session, self._cluster)
        return self.write(request, timeout).numbers[0]

    def batch(
        self,
        operations: Iterable[object],
        *,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> list[int]:
        request = batch_request(operations, session, idempotency_key, self._cluster)
        return [*self.write(request, timeout).versions]

    def txn(
        self,
        checks: Iterable[object],
        writes: Iterable[object] = (),
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        written = self.write(txn_request(checks, writes, session, self._cluster), timeout)
        return TxnResult(written.versions, written.numbers)

    def write(self, request: WriteRequest, timeout: float | None) -> Written:
        """Plan and execute a write, as `writer.write` does."""
        client, routing = self._client, self._engine.shared.view.routing
        is_single = request.shape is SINGLE
        try:
            needs_loop = not is_single and (routing is None or client.has_starting_watches)
            if caller_scopes() or process_scopes:
                fences = *fences_of(client, has_writes=bool(request.writes)), *request.fences
                request = request._replace(fences=tuple(dict.fromkeys(fences)))
                if (transaction := current_transaction(client, is_read=False)) is not None:
                    if is_single:
                        return transaction._write(plan_write(request, is_joined=True).request)
                    needs_loop = True
            if needs_loop or (request.fences and not all(each.sure for each in request.fences)):
                return self._on_loop(client.write, request, timeout)
            plan = plan_write(request, routing)
            if plan.waits_for_replicas or plan.route is _HINTED or expects_new_value(client, plan):
                return self._on_loop(client.write, request, timeout)
            started = monotonic()
            try:
                return self._send(plan, timeout)
            except UniqueCheckNeeded as rejection:
                seconds = seconds_left(client, timeout, monotonic() - started)
                return self._on_loop(retry_unique, client, plan, rejection, seconds)
            finally:
                if client.caches:
                    invalidate_written(client.caches, request.writes)
        except ShardKVError as error:
            if is_single:
                error.operation = None  # A single write needs no index.
            raise

    def _send(self, plan: WritePlan, timeout: float | None) -> Written:
        """Send a plan as one command, or else have the event loop send it."""
        request = plan.request
        pending = to_pending(plan, self._unsent, self._client.new_ticket)
        if plan.route is MUTATION:
            version = self._run(self._engine, pending, timeout)
            self._hints.record_write(pending.key, version, pending.op is _DELETE)
            return Written((version,))
        if not isinstance(pending, TransactionPending):
            written = Written(tuple(self._run(self._engine, pending, timeout)))
        else:
            engine = self._transactions = self._transactions or self._on_loop(self._new_engine)
            started = monotonic()
            if not engine.plan_single_command(pending):
                return self._on_loop(self._client.send_write, request, timeout)
            try:
                written = Written(*self._run(engine, pending, timeout))
            except (Replan, CheckFailed) as error:  # Nothing was applied.
                if type(error) is CheckFailed and not request.fences:
                    raise
                seconds = seconds_left(self._client, timeout, monotonic() - started)
                return self._on_loop(self._client.send_write, request, seconds)
        self._hints.record_writes(request.writes, written.versions)
        return written

    # Running an operation

    def _run(self, engine: Operations, pending: Pending, timeout: float | None) -> Any:
        """Return or raise the result of an operation, as `Operations.run` does."""
        if self._tracer is not None and pending not in self._contexts:
            with self._tracer.span(pending, self._contexts):
                return self._run(engine, pending, timeout)
        thread = get_ident()
        try:
            self._threads.add(thread)
            is_crowded = len(self._threads) > THREADS_MAX
            result = None
            if is_crowded or thread == self._loop_thread:  # The inbox refuses the loop's thread.
                result = _NOT_SENT
            elif (
                self._follower_reads.choices and pending.op is None and pending.read_session is None
            ):
                result, timeout = self._attempt_follower(pending, timeout)
            if result is None:
                result = self._attempt(engine, pending, timeout)
            if result is _NOT_SENT:
                begin = partial(self._submit, engine, pending, timeout, not is_crowded)
            elif type(result) is _Unfinished:
                begin = partial(self._resume, engine, pending, *result)
            else:
                return result
            return self._run_in_engine(engine, pending, begin)
        finally:
            self._threads.discard(thread)

    def _run_in_engine(self, engine: Operations, pending: Pending, begin: Begin) -> Any:
        return self._inbox.run(begin, partial(engine.abandon, pending))

    def _attempt_follower(
        self, pending: Pending, timeout: float | None
    ) -> tuple[object, float | None]:
        """Try a get on a follower, if one is picked for its group.

        Returns:
            The row, `_NOT_SENT`, or None if the leader must be asked; and the remaining timeout.
        """
        seconds, started = self._engine.resolve_timeout(timeout), monotonic()
        if not seconds >= 4 * REPLY_SECONDS or not (route := self._engine.borrow_route(pending)):
            return None, timeout
        link, _ = route
        if (follower := self._follower_reads.follower(link.gid, started)) is None:
            return None, timeout
        if (connection := self._pool.borrow(follower)) is None:
            return _NOT_SENT, timeout  # The engine opens a connection after this call.
        try:
            assert pending.key is not None
            row = self._follower_reads.read(connection, link, pending.key, started)
        finally:
            self._pool.release(connection)
            del connection  # The caller may keep an exception, and with it this stack frame.
        return row, max(seconds - (monotonic() - started), TICK_SECONDS)

    def _attempt(self, engine: Operations, pending: Pending, timeout: float | None) -> Any:
        """Send the operation once, and return its result, `_NOT_SENT` or `_Unfinished`."""
        seconds = self._seconds if timeout is None else engine.resolve_timeout(timeout)
        started, batch = monotonic(), (pending,)
        if not seconds > 0 or (route := engine.borrow_route(pending)) is None:
            return _NOT_SENT
        link, leader = route
        if (connection := self._pool.borrow(leader)) is None:
            return _NOT_SENT
        reply: Reply | RpcError | BadFrame
        late: list[BlockingConnection] = []
        try:
            is_write = pending.op is not None
            if is_write and not engine.borrow_session(pending, started + self._clock_offset):
                return _NOT_SENT
            frame = link.encode(batch, (pending.to_wire(),))
            pending.send_count = 1
            # The engine's deadlines are up to a tick late too, so tiny timeouts work the same way.
            wait = min(link.reply_timeout(batch, len(frame)), max(seconds, TICK_SECONDS))
            is_replaced = partial(self._is_replaced, link.gid, leader, started)
            late_seconds = int(seconds) + 1 if seconds > wait else 0
            method = ControlMethod(link.method) if pending.priority == CONTROL else link.method
            body = connection.call(method, frame, wait, is_replaced, late_seconds)
            reply = link.decode(batch, body)
            if (latency := connection.used_at - started) > LATE_SECONDS_MIN:
                self._call_soon(self._leaders.record_slow_reply, link.gid, latency)
        except (RpcError, BadFrame) as failure:
            reply = failure.with_traceback(None)  # Its stack frames would keep the connection open.
            reply.__context__ = None
            if connection.is_reply_due:
                late.append(connection)
        # Raised by a signal handler. Abandon the write, as a cancellation would.
        except BaseException:
            engine.return_session(pending)
            raise
        finally:
            if not late:
                self._pool.release(connection)
            del connection  # The caller may keep an exception, and with it this stack frame.
        if isinstance(reply, Reply) and reply.results:
            result = reply.results[0]
            if isinstance(result, Row):
                link.update_read_sessions(batch, reply)
                if reply.leader is not None:
                    self._follower_reads.on_saturated(link, leader, started)
                return result
            if isinstance(result, Answer) and (result.code in _FINAL or result.needs_unique_check):
                engine.return_session(pending)
                link.update_read_sessions(batch, reply)
                if result.code is _OK:
                    return pending.parse_result(result)
                if isinstance(pending, TransactionPending):
                    result = translate_rejection(pending.parts, result)
                error = error_of(result, shard=pending.shard, group=link.gid)
                assert error is not None, result
                raise error
        attempt = Attempt(leader, len(frame), reply, monotonic() - started)
        return _Unfinished(link, attempt, started + seconds, late)

    def _is_replaced(self, gid: GroupId, leader: Address, started: float) -> bool:
        """Return whether a silent leader has a successor, and have the event loop look for one."""
        if (waited := monotonic() - started) >= LATE_SECONDS_MIN:
            transport = self._engine.network.transport
            self._call_soon(self._leaders.probe_if_late, transport, gid, leader, waited)
        return waited >= LATE_SECONDS_MIN and self._leaders.known.get(gid, leader) != leader

    def _call_soon(self, function: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # Another thread has closed the client and its event loop.
            self._loop.call_soon_threadsafe(function, *arguments)

    # On the event loop

    async def _new_engine(self) -> "Transactions":
        return self._client.transactions()

    async def _new_lists(self) -> "BlockingLists":
        with fork_safe():  # Imported on first use.
            from shardkv.store.blocking_lists import BlockingLists

            return BlockingLists(self._store, self._on_loop, self._page_source())

    def _page_source(self) -> "FetchPages":
        from shardkv.store.leader_pages import LeaderPages

        return LeaderPages(self._leaders, self._pool, self._is_replaced, self._call_soon).fetch

    def _submit(
        self, engine: Operations, pending: Pending, timeout: object, lends: bool
    ) -> asyncio.Future[Any]:
        pending.future = self._loop.create_future()
        if lends:
            pending.future.add_done_callback(lambda _: self._prepare_next_call(engine, pending))
        return engine.submit(pending, timeout)

    def _resume(
        self,
        engine: Operations,
        pending: Pending,
        link: LeaderLink,
        attempt: Attempt,
        deadline: float,
        late: "list[BlockingConnection]",
    ) -> asyncio.Future[Any]:
        if isinstance(attempt.outcome, Unknown | Unreachable):
            self._pool.drop_idle(attempt.to)
        pending.future = self._loop.create_future()
        pending.future.add_done_callback(lambda _: self._prepare_next_call(engine, pending))
        if late:
            connection = late.pop()
            reading = start_background_task(
                self._accept_late_reply(pending, link, attempt, connection),
                "failed to read a late reply",
            )
            reading.add_done_callback(lambda _: connection.abort())
            pending.future.add_done_callback(lambda _: reading.cancel())
        return engine.resume(pending, link, attempt, deadline - monotonic())

    async def _accept_late_reply(
        self, pending: Pending, link: LeaderLink, attempt: Attempt, connection: "BlockingConnection"
    ) -> None:
        started = self._loop.time() - attempt.seconds
        with suppress(RpcError):  # The engine is already retrying the operation.
            body = await connection.read_late_reply()
            link.handle_late_reply(attempt.to, [pending], started, body)

    def _prepare_next_call(self, engine: Operations, finished: Pending) -> None:
        """Prepare what the next call to the same shard will borrow."""
        if (leader := engine.lend_session(finished)) is not None:
            self._pool.maybe_grow(leader)
            for follower in self._follower_reads.followers(monotonic()):
                self._pool.maybe_grow(follower)
