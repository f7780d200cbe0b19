"""Waiting and wakeup for blocking commands such as `BLPOP`.

A blocking command runs as follows:

    attempt the command         no data is available
    start watching its keys
    attempt it again            finds earlier changes; the watch reports later ones
    attempt it on every change

Each attempt is an ordinary transaction, so no element is delivered to two clients, even through
different gateways. A watch only signals when another attempt is worthwhile.

**No lost wakeups: no client stays blocked on a key that has data.** Each change wakes the first few
waiters of the key. Waiters for the same value type are interchangeable, so if the first ones find
nothing, the rest would not either. A waiter that leaves after being woken wakes the next ones,
because it may not have consumed anything from this key. Stream readers are not interchangeable, so
all of them are woken.

**A waiter is served before any later command.** Its attempt takes part in each round that writes
one of its keys, and runs directly after the write (`evaluation.py`).

**A disconnected client consumes nothing.** It is excluded from the next attempt. If an attempt was
already in flight and popped an element, the element is pushed back.

**An outage loses no element.** An attempt that is in flight waits for its outcome, even past the
command's timeout, and so does the write that pushes an element back.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Sequence
from itertools import count, islice
from typing import Any, Final

from raft.host.background import cancel_and_wait, wait_shielded
from shardkv.errors import Closed, Overloaded, ShardKVError, Unavailable
from shardkv.redis.batching import CommandBatcher, Request, store_keys_of
from shardkv.redis.commands.arguments import Args, parse_integer
from shardkv.redis.commands.blocking import KINDS, WouldBlock, undo_command
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import BlockingAttempt, store_key
from shardkv.redis.data.stream import Stream
from shardkv.redis.errors import error_reply_for
from shardkv.redis.evaluation import may_write
from shardkv.redis.outages import ContentionTimeout, Deadline, Disconnect
from shardkv.redis.store_client import StoreClient

log = logging.getLogger("shardkv.redis")
WOKEN_AT_ONCE: Final = 8
LINGER_SECONDS: Final = 10.0
"""How long a key stays watched after its last waiter leaves, because workers usually return."""
WATCHES_MAX: Final = 512
"""Maximum number of watches. Each is a pending call on a node, and a connection allows 1,024."""
POLL_SECONDS: Final = 0.25
"""Polling interval for keys beyond `WATCHES_MAX`, and for keys whose group is unavailable."""
UNBLOCKED: Final = "UNBLOCKED client unblocked via CLIENT UNBLOCK"


class _Waiter:
    """One client's blocked command."""

    def __init__(self, call: Call, ticket: int) -> None:
        self.call = call._replace(attempt=BlockingAttempt.FIRST)
        self.ticket = ticket
        self.kind = KINDS[call.name]
        self.queues: list[_WaitQueue] = []
        self.empty: Reply = None  # The reply on timeout.
        self.is_due = False  # A key has changed since the last attempt started.
        self.is_stopped = False
        self.wakeup: asyncio.Future[None] | None = None  # Exists while the waiter sleeps.

    def wake(self) -> None:
        self.is_due = True
        self._notify()

    def stop(self) -> None:
        """Stop waiting. An attempt that is in flight can still succeed."""
        self.is_stopped = True
        self._notify()

    def _notify(self) -> None:
        wakeup, self.wakeup = self.wakeup, None
        if wakeup is not None and not wakeup.done():
            wakeup.set_result(None)


class _WaitQueue:
    """The waiters of one key, grouped by expected value type, oldest first."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.kinds: dict[type, dict[_Waiter, None]] = {}
        self.changed_at = 0  # The value of `Waiters._count` at the last change.
        self.task: asyncio.Task[None] | None = None
        self.linger_timer: asyncio.TimerHandle | None = None

    def wake(self, count: int = WOKEN_AT_ONCE) -> None:
        for kind, waiters in self.kinds.items():
            for waiter in islice(waiters, None if kind is Stream else count):
                waiter.wake()


class Waiters:
    """The blocked clients of one user."""

    def __init__(self, kv: StoreClient, batcher: CommandBatcher) -> None:
        self._kv = kv
        self._batcher = batcher
        self._loop = asyncio.get_running_loop()
        self._queues: dict[bytes, _WaitQueue] = {}
        self._waiting: dict[int, _Waiter] = {}  # By client ID.
        self._count = count(1)
        self._watches = 0
        self._tasks: set[asyncio.Task[Any]] = set()
        batcher.executor.on_commit = self._on_keys_changed
        batcher.wake_waiters = self._wake_for

    def __len__(self) -> int:
        return len(self._waiting)

    async def run_blocking(self, client: int, call: Call) -> Reply:
        """Wait for the command's reply. Cancellation means that the client has disconnected.

        Raises:
            ErrorReply, ShardKVError, Disconnect: See `CommandBatcher.run`.
        """
        waiter = _Waiter(call, next(self._count))
        serving = self._spawn(self._serve(client, waiter))
        try:
            return await wait_shielded(serving)
        except asyncio.CancelledError:
            waiter.stop()
            self._spawn(self._undo_pop(call, serving))
            raise

    def unblock(self, args: Args) -> int:
        """Handle `CLIENT UNBLOCK id [TIMEOUT | ERROR]`. Return 1 if the client was blocked."""
        options = [word.upper() for word in args[1:]]
        if options not in ([], [b"TIMEOUT"], [b"ERROR"]):
            raise ErrorReply("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
        waiter = self._waiting.get(parse_integer(args[0]))
        if waiter is None:
            return 0
        if options == [b"ERROR"]:
            waiter.empty = ErrorReply(UNBLOCKED)
        waiter.stop()
        return 1

    async def close(self) -> None:
        for queue in self._queues.values():
            if queue.linger_timer is not None:
                queue.linger_timer.cancel()
        self._queues.clear()
        await cancel_and_wait(*self._tasks)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # Serving one waiter

    async def _serve(self, client: int, waiter: _Waiter) -> Reply:
        started = self._loop.time()
        if self._yield_to_earlier_waiters(waiter):
            await asyncio.sleep(0)
        before = next(self._count)
        found = await self._attempt(waiter)
        if not isinstance(found, WouldBlock):
            return found
        waiter.call = waiter.call._replace(args=found.retry_args, attempt=BlockingAttempt.RETRY)
        waiter.empty = found.empty
        self._enqueue(waiter, [store_key(key, waiter.call.db) for key in found.keys], before)
        self._waiting[client] = waiter
        timer = found.seconds and self._loop.call_at(started + found.seconds, waiter.stop)
        try:
            return await self._wait(waiter)
        finally:
            if timer:
                timer.cancel()
            del self._waiting[client]
            self._dequeue(waiter)

    async def _wait(self, waiter: _Waiter) -> Reply:
        while not waiter.is_stopped:
            if not waiter.is_due:
                waiter.wakeup = self._loop.create_future()
                await waiter.wakeup
                continue
            waiter.is_due = False
            try:
                found = await self._attempt(waiter)
            except BaseException:
                waiter.is_due = True
                raise
            if not isinstance(found, WouldBlock):
                # Makes `_dequeue` wake the other waiters, since the key may have more data.
                waiter.is_due = True
                if found is not None:
                    return found
        return waiter.empty

    async def _attempt(self, waiter: _Waiter) -> Reply:
        """Make one attempt, and return a reply or `WouldBlock`.

        Return None if the waiter ended before the attempt started.
        """
        return await self._run(waiter.call, waiter.ticket, lambda: not waiter.is_stopped)

    async def _run(
        self, call: Call, ticket: int | None = None, is_wanted: Callable[[], bool] = lambda: True
    ) -> Reply:
        """Run a command through any outage or conflict. See `Request` for the arguments."""
        deadline = Deadline(None)
        while True:
            try:
                replies = await deadline.run(
                    lambda: self._batcher.enqueue(
                        Request([call], deadline, False, ticket, is_wanted)
                    )
                )
            except ContentionTimeout:
                await asyncio.sleep(POLL_SECONDS)
            else:
                return None if replies is None else replies[0]

    def _yield_to_earlier_waiters(self, waiter: _Waiter) -> bool:
        """Wake the existing waiters of this waiter's keys, and return whether any key has a queue.

        An element that just arrived may not have been reported yet, and earlier waiters have
        priority for it.
        """
        if waiter.kind is Stream:
            return False
        names = store_keys_of([waiter.call])
        queues = [self._queues[name] for name in names if name in self._queues]
        for queue in queues:
            queue.wake()
        return bool(queues)

    async def _undo_pop(self, call: Call, serving: "asyncio.Task[Reply]") -> None:
        """Push back an element that was popped for a client that has since disconnected."""
        try:
            if words := undo_command(call.name, call.args, await serving):
                reply = await self._run(Call(words[0].decode(), words[1:], call.db))
                if isinstance(reply, ErrorReply):
                    raise reply
        except (ErrorReply, ShardKVError, Disconnect) as error:
            log.warning(
                "the %s of a disconnected client may have lost an element: %s", call.name, error
            )

    # Per-key wait queues

    def _enqueue(self, waiter: _Waiter, names: Iterable[bytes], attempted_at: int) -> None:
        for name in dict.fromkeys(names):
            queue = self._queues.get(name)
            if queue is None:
                queue = self._queues[name] = _WaitQueue(name)
                queue.task = self._spawn(self._monitor_key(queue))
            if queue.linger_timer is not None:
                queue.linger_timer.cancel()
                queue.linger_timer = None
            queue.kinds.setdefault(waiter.kind, {})[waiter] = None
            waiter.queues.append(queue)
            waiter.is_due |= queue.changed_at > attempted_at

    def _dequeue(self, waiter: _Waiter) -> None:
        for queue in waiter.queues:
            others = queue.kinds[waiter.kind]
            del others[waiter]
            if not others:
                del queue.kinds[waiter.kind]
            elif waiter.is_due and waiter.kind is not Stream:
                queue.wake()
                for other in islice((each for each in others if each.wakeup), 2):
                    # Doubles the number of attempts in each round while all of them succeed.
                    other.wake()
            if not queue.kinds and self._queues.get(queue.name) is queue:
                seconds = LINGER_SECONDS if len(self._queues) < WATCHES_MAX // 2 else 0
                queue.linger_timer = self._loop.call_later(seconds, self._remove_queue, queue)

    def _remove_queue(self, queue: _WaitQueue) -> None:
        if self._queues.get(queue.name) is queue:
            del self._queues[queue.name]
        assert queue.task is not None, "a queue gets its task when it is created"
        queue.task.cancel()

    def _wake_for(self, requests: Sequence[Request]) -> bool:
        """Wake as many waiters as these requests may feed, and return whether there are any."""
        counts: Counter[_WaitQueue] = Counter()
        for each in requests if self._waiting else ():
            if each.ticket is None and may_write(each.calls):
                for queue in map(self._queues.get, each.names):
                    if queue is not None and queue.kinds:
                        counts[queue] += sum([len(call.args) - 1 for call in each.calls])
        for queue, elements in counts.items():
            queue.wake(max(elements, WOKEN_AT_ONCE))
        return bool(counts)

    def _on_keys_changed(self, names: Iterable[bytes]) -> None:
        """Wake the waiters of these keys, which may have data now."""
        for name in names:
            if (queue := self._queues.get(name)) is not None:
                queue.changed_at = next(self._count)
                queue.wake()

    async def _monitor_key(self, queue: _WaitQueue) -> None:
        """Watch or poll a key and wake its waiters, until its queue is removed."""
        try:
            while True:
                if self._watches < WATCHES_MAX:
                    await self._watch(queue.name)
                await asyncio.sleep(POLL_SECONDS)
                self._on_keys_changed([queue.name])
        except ShardKVError as error:  # The user lacks permission, or has lost it.
            for waiters in queue.kinds.values():
                for waiter in waiters:
                    waiter.empty = error_reply_for(error)
                    waiter.stop()
            self._remove_queue(queue)

    async def _watch(self, name: bytes) -> None:
        """Watch a key and wake its waiters. Return if a watch cannot be started right now."""
        self._watches += 1
        try:
            async with self._kv.watch(key=name) as watch:
                self._on_keys_changed([name])  # Cover any change from before the watch started.
                async for _ in watch:
                    self._on_keys_changed([name])
            raise Closed()
        except (Unavailable, Overloaded) as error:
            if not error.retriable:
                raise
        finally:
            self._watches -= 1
