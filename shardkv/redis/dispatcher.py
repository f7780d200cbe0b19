"""Starts the commands of a Redis connection: one by one, in batches or as a transaction.

**Invariant: a connection's commands take effect in the order in which they were sent.** It has only
one piece of work in flight: a single command, or a batch of pipelined commands, which takes effect
at one instant (`executor.py`). Speed comes from batches, and from the frames (batched RPCs) and
transactions that the connections share.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from labrpc.calls import Caller
from shardkv.common.limits import BYTES_PER_COST, KIB
from shardkv.errors import (
    DiskFull,
    IsAFile,
    NotANumber,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    ShardKVError,
    UniqueCheckNeeded,
    VersionMismatch,
)
from shardkv.redis import fast_path
from shardkv.redis.admission import Turns
from shardkv.redis.commands.blocking import KINDS, can_block
from shardkv.redis.commands.table import COMMANDS, KEYSPACE_QUERIES, SCRIPTS, Call, check_arity
from shardkv.redis.data.replies import NULL_ARRAY, OK, QUEUED, ErrorReply, Reply, estimate_size
from shardkv.redis.data.rows import store_key
from shardkv.redis.disconnects import Trigger
from shardkv.redis.errors import COMMAND_ERRORS, error_reply_for
from shardkv.redis.evaluation import needs_space
from shardkv.redis.flow_control import Endpoint, FlowControl
from shardkv.redis.keyspace_commands import FLUSH_COMMANDS, KEYSPACE_COMMANDS, check_permissions
from shardkv.redis.outages import Deadline, Disconnect, is_outage, retry_pause, waits_for_store
from shardkv.redis.parsing import OversizedRequest, single_get_or_set
from shardkv.redis.pubsub import SUBSCRIPTIONS, check_subscribed
from shardkv.redis.reply_queue import ReplyQueue, ReplySlot
from shardkv.redis.server_commands import (
    ARITIES,
    LOGIN_COMMANDS,
    SERVER_COMMANDS,
    TRANSACTIONS,
    info,
    wait_for_replicas,
)
from shardkv.redis.transaction import KeyState, Positions, QueuedCommand, TransactionState

BATCH_BYTES_MAX: Final = 256 * KIB
LARGE_REPLY_BYTES: Final = 64 * KIB
"""Larger replies take turns, because many clients can get one in the same iteration."""
PLAIN: Final = {(b"GET", 2): "get", (b"get", 2): "get", (b"SET", 3): "set", (b"set", 3): "set"}
ENDS_MULTI: Final = frozenset({"exec", "discard", "reset", "quit"})
FROM_BROWSERS: Final = frozenset({"post", "host:"})
"""A web page can make a browser send these words, followed by commands (cross-protocol attack)."""
SLOW_PATH_ERRORS: Final = (
    fast_path.NeedsSlowPath,
    VersionMismatch,
    NotANumber,
    IsAFile,
    UniqueCheckNeeded,
)
"""Errors after which a fast-path command is retried on the slow path."""


class Dispatcher:
    """Starts a connection's requests in order, and reserves each reply when its request starts.

    No request starts while `task`, the connection's work in flight, is set.
    """

    def __init__(self, conn: Endpoint, flow: FlowControl) -> None:
        self._conn = conn
        self._gateway = conn.gateway
        self._flow = flow
        self.task: asyncio.Future[Any] | None = None
        self.transaction = TransactionState(conn.gateway)
        self.last_command = "NULL"
        self._admission = conn.gateway.admission
        self.turns = Turns(self._admission, self)
        self.replies = ReplyQueue(conn, flow, self.turns)

    def identity(self) -> object:
        return self._conn.address.rpartition(b":")[0], self._conn.user

    def reject_next(self, error: Overloaded, *, disconnect: bool) -> None:
        """Fail the first queued request, which has not been admitted in time."""
        if disconnect:
            self._conn.disconnect(error)
        else:
            self._flow.requests.popleft()
            self.replies.add(error_reply_for(error))

    def try_without_queue(self, data: bytes) -> bool:
        """Start `data` if it is exactly one plain GET or SET and the connection is idle.

        Clients that do not pipeline send most commands this way. Such a command has nothing to wait
        for and leaves no input behind, so it needs neither the queue nor flow control.
        """
        flow = self._flow
        if self.replies.slots or flow.requests or flow.buffered_bytes or flow.is_write_paused:
            return False
        if self.task is not None or not flow.parser.is_idle or self._gateway.is_overfull:
            return False
        words = single_get_or_set(data)
        if words is None:
            return False
        name = PLAIN[words[0], len(words)]
        admission = self._admission
        queue = admission.reads if name == "get" else admission.writes
        cost = queue.sample(1 + len(data) // BYTES_PER_COST)
        if not cost:
            is_started = self._try_plain_get_or_set(name, words)
        else:
            has_turn = self.turns.try_begin(queue, cost)
            is_started = has_turn and self._try_plain_get_or_set(name, words)
            self.turns.end(self.replies.slots[0] if is_started else None)
        if not is_started:
            return False
        self.last_command = name
        self._gateway.commands[name] += 1
        return True

    def process_requests(self) -> None:
        """Start as many queued requests as possible, in order."""
        conn, flow, replies = self._conn, self._flow, self.replies
        waiting, has_parsed = flow.requests, False
        while self.task is None and not flow.is_write_paused:
            if not waiting:
                if conn.phase.is_closing or not (flow.parser.stalled or flow.unparsed):
                    break
                if flow.parser.stalled:
                    flow.parse(b"")  # Any preceding AUTH has finished by now.
                elif has_parsed:  # Yield to other connections first.
                    asyncio.get_running_loop().call_soon(self.process_requests)
                    break
                else:
                    flow.parse_buffered()
                    has_parsed = True
                continue
            if len(replies.slots) >= replies.window:
                replies.flush()
                if flow.is_write_paused or len(replies.slots) >= replies.window:
                    break
            if not waiting[0]:
                conn.advance(Trigger.BAD_INPUT)
                replies.add_last(flow.protocol_error)
                break
            if not self._take_turn():
                break
        if not waiting and flow.buffered_bytes:
            flow.count_only_unparsed()
        if conn.phase.is_eof and not (waiting or flow.is_backlogged):
            conn.advance(Trigger.CLOSE)
        replies.flush()
        flow.update()
        if conn.phase.is_disconnected and conn.phase.is_closing and self.task is None:
            conn.release()

    def _take_turn(self) -> bool:
        """Start the next request or batch. Return False if it must wait for admission."""
        waiting, slots = self._flow.requests, self.replies.slots
        queue = self._admission.queue_for(waiting[0], in_multi=self.transaction.queue is not None)
        if queue is None or self._conn.user is None:
            self._dispatch(waiting.popleft())
            return True
        if not self.turns.begin(queue, waiting[0]):
            if self._conn.phase.is_eof and self._admission.needs_client(waiting[0]):
                self._admission.record_abandoned()
                self._conn.close_after_replies()
            return False
        before = len(slots)
        self._dispatch(waiting.popleft())
        self.turns.end(None if self.task is None else slots[-1], len(slots) - before)
        return True

    def _dispatch(self, words: list[bytes]) -> None:
        """Start a request."""
        name = None if self._flow.requests else PLAIN.get((words[0], len(words)))
        if name is None or not self._try_plain_get_or_set(name, words):
            name = words[0].decode("utf-8", "replace").lower()
            self._dispatch_by_name(name, words)
        if name in ARITIES:
            self.last_command = name
            self._gateway.commands[name] += 1

    def _try_plain_get_or_set(self, command: str, words: list[bytes]) -> bool:
        """Start a plain GET or SET, the most common case. Return False to use normal dispatch."""
        user = self._conn.user
        if user is None or self.transaction.queue is not None or self._conn.subscriber.topics:
            return False
        db = self._conn.db
        cache = user.batcher.cache
        clock = self._gateway.clock
        call = Call(command, words[1:], db)
        try:
            name = store_key(words[1], db)
            if user.batcher.is_busy(name):
                return False
            if command == "get":
                pending = fast_path.start_get(user.kv, name, cache)
            else:
                pending = fast_path.start_command(user.kv, call, clock, cache, user.counters)
        except ErrorReply, ShardKVError:  # Nothing was sent. Normal dispatch reports the error.
            return False
        if pending is not None:
            self._track(call, pending)
        return pending is not None

    def _track(self, call: Call, pending: fast_path.PendingCall) -> None:
        """Make a fast-path command the work in flight."""
        self.task = pending.future
        slot = self.replies.reserve()
        self.task.add_done_callback(partial(self._on_fast_path_done, slot, call, pending))

    def _dispatch_by_name(self, name: str, words: list[bytes]) -> None:
        try:
            if self._conn.user is None:
                self._conn.check_authenticated(name)
            if self._conn.subscriber.topics and self._conn.protocol == 2 and name:
                check_subscribed(name)
            queue = None if name in ENDS_MULTI else self.transaction.queue
            if queue is not None:
                self.transaction.reserve(words)
            if name in ARITIES:
                check_arity(name, ARITIES[name], len(words))
                if queue is None:
                    self._start(name, words)
                else:
                    queue.append(self._queued_command(name, words[1:]))
                    self.replies.add(QUEUED)
            elif name in FROM_BROWSERS:
                self._conn.close_after_replies()
            elif isinstance(words, OversizedRequest):
                raise ErrorReply(f"ERR request too large: {words.why}; nothing was done")
            else:
                raise _unknown_command_error(words)
        except ErrorReply as error:
            if name not in ("multi", "watch"):
                self.transaction.abort()
            self.replies.add(error)
        except ShardKVError as error:
            self.replies.add(error_reply_for(error))

    def _queued_command(self, name: str, args: Sequence[bytes]) -> QueuedCommand:
        """Return what a transaction runs for a command. Raise `ErrorReply` if it cannot run it."""
        if name in COMMANDS or name in KEYSPACE_QUERIES:
            return Call(name, args, self._conn.db)
        if name == "multi":
            raise ErrorReply("ERR MULTI calls can not be nested")
        if name == "unwatch":
            return lambda: OK
        if name not in SERVER_COMMANDS:
            raise ErrorReply(f"ERR {name.upper()} inside MULTI is not allowed")
        run = partial(SERVER_COMMANDS[name][0], self._conn, args)
        if name == "select":  # It takes effect now, for the commands that are queued after it.
            reply = run()
            return lambda: reply
        return run

    def _start(self, name: str, words: Sequence[bytes]) -> None:
        """Start a known command that is not queued for a transaction."""
        conn, args = self._conn, words[1:]
        if name in COMMANDS:
            self._start_key_command(Call(name, args, conn.db))
        elif name in TRANSACTIONS:
            self._start_transaction_command(name, args)
        elif name in LOGIN_COMMANDS:  # A barrier, so that every other command has the right user.
            self._start_task(partial(self._log_in, name, args))
        elif name == "pubsub":
            work = partial(conn.account.subscribers.pubsub, args)
            self._start_task(partial(self._wait_out_outage, work))
        elif name in SUBSCRIPTIONS:
            self._start_task(partial(self._change_subscriptions, words))
        elif name in KEYSPACE_COMMANDS:
            check_permissions(name, conn.db, conn.account.identity)
            run = partial(KEYSPACE_COMMANDS[name][0], conn.account.keyspace, conn.db, args)
            # A resent flush would also delete the keys that were written in the meantime.
            self._start_task(run if name in FLUSH_COMMANDS else partial(self._wait_out_outage, run))
        elif name == "info" and b"keyspace" in map(bytes.lower, args) and conn.user is not None:
            self._start_task(lambda: self._info_with_keyspace(info(conn, args)))
        elif name == "wait":
            self._start_task(partial(wait_for_replicas, conn, args))
        else:
            self.replies.add(SERVER_COMMANDS[name][0](conn, args))

    async def _log_in(self, name: str, args: Sequence[bytes]) -> Reply:
        reply = await LOGIN_COMMANDS[name][0](self._conn, args)
        slot = self.replies.slots[-1]
        slot.protocol = slot.protocol and self._conn.protocol
        return reply

    async def _change_subscriptions(self, words: Sequence[bytes]) -> Reply:
        try:
            return await self._conn.subscriber.handle_command(
                self._conn.account.channels, words, self._flow.requests
            )
        except ShardKVError as error:
            if is_outage(error):  # It may have dropped the other subscriptions, so do not retry.
                raise Disconnect(str(error)) from error
            raise

    async def _info_with_keyspace(self, text: bytes) -> Reply:
        """Append the Keyspace section to an INFO reply.

        This lists all keys, so it is done only if the client requests that section by name. Many
        clients send a plain INFO when they connect.
        """
        with suppress(PermissionDenied):  # Do not reveal keys that this user may not read.
            text += await self._wait_out_outage(self._conn.account.keyspace.keyspace_info)
        return text

    def _start_key_command(self, call: Call) -> None:
        if call.name in KINDS and can_block(call.name, call.args):
            self._start_blocking_command(call)
            return
        calls = self._take_batch(call)
        if len(calls) == 1 and (pending := self._try_fast_path(call)):
            self._track(call, pending)
        else:
            slots = [self.replies.reserve() for _ in calls]
            self.task = asyncio.ensure_future(self._run_batch(calls, slots))

    def _start_blocking_command(self, call: Call) -> None:
        if self._conn.phase.is_eof:
            self._conn.close_after_replies()
            return
        waiters = self._conn.account.waiters
        self._start_task(lambda: waiters.run_blocking(self._conn.id, call))
        self._flow.is_blocked = True
        self.replies.slots[-1].started_at = 0.0

    def _try_fast_path(self, call: Call) -> fast_path.PendingCall | None:
        user, clock = self._conn.account, self._gateway.clock
        keys = call.declared_keys()
        # Joining a busy key's next round costs nothing extra.
        if len(keys) != 1 or user.batcher.is_busy(store_key(keys[0], call.db)):
            return None
        try:
            return fast_path.start_command(user.kv, call, clock, user.batcher.cache, user.counters)
        except Overloaded:  # Requests pile up during an outage, and the slow path can wait.
            return None

    def _on_fast_path_done(
        self, slot: ReplySlot, call: Call, pending: fast_path.PendingCall, _: object
    ) -> None:
        try:
            result = pending.future.result()
            reply = pending.to_reply(result)
            if COMMANDS[call.name].flags == "readonly":
                if result.version:
                    self._gateway.accounts.lookups.hits += 1
                else:
                    self._gateway.accounts.lookups.misses += 1
        except asyncio.CancelledError:  # The client has timed out.
            return
        except Exception as error:
            waits = waits_for_store([call])
            if isinstance(error, SLOW_PATH_ERRORS) or (waits and is_outage(error)):
                pause = retry_pause(error) if isinstance(error, Overloaded) else 0.0
                self._finish_in_task(partial(self._retry_on_slow_path, call, pause, slot))
                return
            if waits and isinstance(error, OutcomeUnknown | Disconnect):
                self._conn.disconnect(error)
                return
            reply = error_reply_for(error)
        if type(reply) is bytes and len(reply) >= LARGE_REPLY_BYTES:
            self._finish_in_task(partial(self._set_replies, [reply], [slot]))
            return
        self.task = None
        self.replies.fill(slot, reply)
        if self._flow.requests or self._flow.buffered_bytes or self._conn.phase.is_eof:
            self.process_requests()
        else:
            self.replies.flush()

    def _finish_in_task(self, fill: Callable[[], Awaitable[None]]) -> None:
        """Let `fill` set the reply of a fast-path command."""

        async def finish() -> None:
            await fill()
            self.task = None
            self.process_requests()

        if not self._conn.phase.is_aborted:
            self.task = asyncio.ensure_future(finish())

    async def _retry_on_slow_path(self, call: Call, pause: float, slot: ReplySlot) -> None:
        """Run a command on the slow path after the fast path could not produce its reply."""
        if pause:
            await asyncio.sleep(pause)
        await self._run_and_set_replies(partial(self._execute_calls, [call]), [slot])

    # Slow path

    def _take_batch(self, first: Call) -> list[Call]:
        """Return this command and the queued ones that can run in one transaction with it."""
        calls, waiting = [first], self._flow.requests
        size = sum(map(len, first.args))
        # Blocked clients are served between commands, but not in a run that has a script.
        has_waiters = len(self._conn.account.waiters) > 0
        while waiting and (words := waiting[0]) and len(calls) < self.replies.window:
            name = words[0].decode("utf-8", "replace").lower()
            size += sum(map(len, words))
            if name not in COMMANDS or size > BATCH_BYTES_MAX or can_block(name, words):
                break
            if has_waiters and (name in SCRIPTS) != (first.name in SCRIPTS):
                break
            try:
                check_arity(name, COMMANDS[name].arity, len(words))
            except ErrorReply:
                break
            waiting.popleft()
            self._gateway.commands[name] += 1
            calls.append(Call(name, words[1:], first.db))
        return calls

    async def _run_batch(self, calls: Sequence[Call], slots: Sequence[ReplySlot]) -> None:
        """Run pipelined commands as one transaction.

        If they cannot run together, run each separately, waiting until the output buffer has space
        for its reply.
        """
        if not await self._run_and_set_replies(partial(self._execute_calls, calls), slots):
            for call, slot in zip(calls, slots, strict=True):
                if self._conn.phase.is_aborted:
                    break
                self.process_requests()
                if self._flow.is_write_paused:
                    await self._flow.drained.wait()
                await self._run_and_set_replies(partial(self._execute_calls, [call]), [slot])
        self._conn.subscriber.barrier()
        self.task = None
        self.process_requests()

    def _start_task(self, work: Callable[[], Awaitable[Reply]]) -> None:
        self.task = asyncio.ensure_future(self._run_task(work, self.replies.reserve()))

    async def _run_task(self, work: Callable[[], Awaitable[Reply]], slot: ReplySlot) -> None:
        async def replies() -> Sequence[Reply]:
            return [await work()]

        await self._run_and_set_replies(replies, [slot])
        if self._flow.is_blocked or self.last_command == "exec":
            self._conn.subscriber.barrier()
        self.task, self._flow.is_blocked = None, False
        self.process_requests()

    async def _run_and_set_replies(
        self, work: Callable[[], Awaitable[Sequence[Reply]]], slots: Sequence[ReplySlot]
    ) -> bool:
        """Run `work` and fill the slots with its replies. Return False if it returned none."""
        try:
            replies = await work()
        except Disconnect as reason:
            self._conn.disconnect(reason)
            return True
        except Exception as error:
            replies = [error_reply_for(error)] * len(slots)
        if not replies:
            return False
        await self._set_replies(replies, slots)
        return True

    async def _set_replies(self, replies: Sequence[Reply], slots: Sequence[ReplySlot]) -> None:
        """Fill the slots. Large replies wait for their turn, and are then sent at once."""

        def fill() -> None:
            for slot, reply in zip(slots, replies, strict=True):
                self.replies.fill(slot, reply)

        def fill_and_send() -> None:
            fill()
            self.replies.flush()

        if estimate_size(list(replies), LARGE_REPLY_BYTES) < LARGE_REPLY_BYTES:
            fill()
        else:
            await self._gateway.large_replies.run(fill_and_send, Caller(self))

    async def _wait_out_outage[T](self, work: Callable[[], Awaitable[T]]) -> T:
        return await Deadline(self._conn.account.batcher.executor.timeout).run(work)

    async def _execute_calls(self, calls: Sequence[Call]) -> Sequence[Reply]:
        """Run commands as one transaction. Return no replies if they must run separately."""
        batcher, replies = self._conn.account.batcher, None
        try:
            if len(calls) > 1 and all(call.name == "get" for call in calls):
                replies = await batcher.executor.get_strings(calls)
            replies = replies or await batcher.run(calls)
        except COMMAND_ERRORS as error:
            return [] if len(calls) > 1 else [error_reply_for(error)]
        except ShardKVError as error:
            refusal, rest = error_reply_for(error), [c for c in calls if not needs_space(c)]
            if not (isinstance(error, DiskFull) and 0 < len(rest) < len(calls)):
                return [refusal] * len(calls)
            done = deque(await self._execute_calls(rest))  # Reads and deletes still work.
            return [refusal if needs_space(c) else done.popleft() for c in calls] if done else []
        assert replies is not None, "a run without watched keys always returns replies"
        return replies

    # Transactions

    def _start_transaction_command(self, name: str, args: Sequence[bytes]) -> None:
        transaction = self.transaction
        queued = transaction.queue
        if name == "multi":
            transaction.begin(self._conn.db)
            self.replies.add(OK)
        elif name == "watch":
            names = [store_key(key, self._conn.db) for key in args]
            transaction.check_watch_limit(names)
            self._start_task(lambda: self._watch(names))
        elif name == "unwatch":
            transaction.unwatch()
            self.replies.add(OK)
        elif queued is None:
            raise ErrorReply(f"ERR {name.upper()} without MULTI")
        elif name == "discard":
            transaction.clear()
            self._conn.db = transaction.original_db
            self.replies.add(OK)
        else:
            watched, missing = transaction.watched, transaction.missing
            transaction.clear()
            if transaction.is_aborted:
                self._conn.db = transaction.original_db
                # Wire format: Redis clients match the first word.
                raise ErrorReply("EXECABORT Transaction discarded because of previous errors.")
            self._start_task(lambda: self._execute_transaction(queued, watched, missing))

    async def _watch(self, names: Sequence[bytes]) -> Reply:
        reader = self._conn.account.batcher.executor.reader
        new = [name for name in names if name not in self.transaction.watched]
        try:
            states = await self._wait_out_outage(partial(reader.read_states, new))
        except ShardKVError:
            # The client has pipelined more commands, since WATCH never fails in Redis.
            if self._flow.requests or self._flow.unparsed:
                self.transaction.fail_watch()
            raise
        missing = dict.fromkeys([name for name in new if not states[name].version])
        self.transaction.watch(states, await reader.unchanged_until(missing))
        return OK

    async def _execute_transaction(
        self, queued: Sequence[QueuedCommand], watched: dict[bytes, KeyState], missing: Positions
    ) -> Reply:
        # A queued SELECT takes effect only if the transaction commits.
        db, self._conn.db = self._conn.db, self.transaction.original_db
        if None in missing.values():
            return NULL_ARRAY
        batcher = self._conn.account.batcher
        if watched:
            reader = batcher.executor.reader
            # The read waits for writes that have committed, but have not reached the change feed.
            states = await self._wait_out_outage(partial(reader.read_states, [*watched]))
            has_new_ttl = not all(watched[name].expires_with(states[name]) for name in watched)
            if has_new_ttl or None in (await reader.unchanged_until(missing)).values():
                return NULL_ARRAY
        calls = [each for each in queued if isinstance(each, Call)]
        calls[:-1] = [call._replace(defers_waiters=True) for call in calls[:-1]]
        replies = await batcher.run(calls, {name: each.version for name, each in watched.items()})
        if replies is None:
            return NULL_ARRAY
        self._conn.db = db
        executed = iter(replies)
        return [
            next(executed) if isinstance(each, Call) else _run_local_command(each)
            for each in queued
        ]


def _run_local_command(handler: Callable[[], Reply]) -> Reply:
    try:
        return handler()
    except ErrorReply as error:
        return error


def _unknown_command_error(words: Sequence[bytes]) -> ErrorReply:
    shown = [word[:128].decode("utf-8", "replace") for word in words[:20]]
    following = "".join([f"'{word}' " for word in shown[1:]])
    if shown == ["SHARDKV"]:  # Wire format: `shardkv_sim` recognizes a gateway by this text.
        following = "(see shardkv_version in INFO)"
    # Wire format: Redis clients match "ERR unknown command" to detect a missing command.
    return ErrorReply(f"ERR unknown command '{shown[0]}', with args beginning with: {following}")
