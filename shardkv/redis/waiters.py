"""Lets commands wait until a key has something for them: `BLPOP` and its like.

    look                        nothing is there
    begin to watch its keys
    look again                  what came in between is found now, and what comes later is told
    look whenever one changes

A look is an ordinary transaction, so no element goes to two clients, through however many gateways.
A watch only says when a look is worth it.

**Nobody sleeps beside a full key.** Each change wakes the first waiters of a key. Those of one kind
want the same: if the first find nothing, so would the rest. And one that leaves after it was woken
wakes the next, since it may have taken nothing here. Readers of streams differ, so all are woken.

**A client that has gone takes nothing.** It is left out of the next look. If a look was under way
and took something, that is put back.
"""

import asyncio
import logging
from collections.abc import Coroutine, Iterable
from itertools import count, islice
from typing import Any, Final

from raft.host.background import cancel_and_wait
from shardkv.client.clerk import Clerk
from shardkv.errors import Closed, Overloaded, ShardKVError, Unavailable
from shardkv.redis.batching import CommandBatcher, Request, names_of
from shardkv.redis.commands.arguments import Args, integer
from shardkv.redis.commands.blocking import KINDS, WouldBlock, undo_command
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import BlockingAttempt, store_key
from shardkv.redis.data.stream import Stream
from shardkv.redis.errors import error_reply_for

log = logging.getLogger("shardkv.redis")
WOKEN_AT_ONCE: Final = 8
LINGER_SECONDS: Final = 10.0
"""So long a key is still watched after its last waiter: workers come back."""
WATCHES_MAX: Final = 512
"""Each is a call that waits at a node, and a connection has room for 1,024. Further keys ..."""
POLL_SECONDS: Final = 0.25
"""... are looked at so often. So are those whose group does not answer."""
UNBLOCKED: Final = "UNBLOCKED client unblocked via CLIENT UNBLOCK"


class _Waiter:
    """One command of one client."""

    def __init__(self, call: Call, ticket: int) -> None:
        self.call, self.ticket = call._replace(look=BlockingAttempt.FIRST), ticket
        self.kind = KINDS[call.name]
        self.lines: list[_WaitQueue] = []
        self.empty: Reply = None  # its answer if nothing comes
        self.is_due = False  # a key has changed since its last look began
        self.is_over = False
        self.bell: asyncio.Future[None] | None = None  # while it sleeps

    def wake(self) -> None:
        self.is_due = True
        self._ring()

    def end(self) -> None:
        """Wait no more. A look that is under way still counts."""
        self.is_over = True
        self._ring()

    def _ring(self) -> None:
        bell, self.bell = self.bell, None
        if bell is not None and not bell.done():
            bell.set_result(None)


class _WaitQueue:
    """Those who wait for one key, by what they want it to be, the longest first."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.kinds: dict[type, dict[_Waiter, None]] = {}
        self.changed = 0  # when last, by the count of `Waiters`
        self.task: asyncio.Task[None] | None = None
        self.lingers: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        for kind, waiters in self.kinds.items():
            for waiter in islice(waiters, None if kind is Stream else WOKEN_AT_ONCE):
                waiter.wake()


class Waiters:
    """The clients of one user that wait for keys."""

    def __init__(self, kv: Clerk, rounds: CommandBatcher) -> None:
        self._kv, self._rounds = kv, rounds
        self._loop = asyncio.get_running_loop()
        self._lines: dict[bytes, _WaitQueue] = {}
        self._waiting: dict[int, _Waiter] = {}  # by the numbers of their connections
        self._count = count(1)
        self._watches = 0
        self._tasks: set[asyncio.Task[Any]] = set()
        rounds.runner.on_commit = self._changed

    def __len__(self) -> int:
        return len(self._waiting)

    async def answer(self, client: int, call: Call) -> Reply:
        """The command's answer, when there is one. Whoever cancels this has gone.

        Raises:
            ErrorReply, ShardKVError: as `CommandExecutor.run` does.
        """
        waiter = _Waiter(call, next(self._count))
        serving = self._begin(self._serve(client, waiter))
        try:
            return await asyncio.shield(serving)
        except asyncio.CancelledError:
            waiter.end()
            self._begin(self._put_back(call, serving))
            raise

    def unblock(self, args: Args) -> int:
        """`CLIENT UNBLOCK id [TIMEOUT | ERROR]`: returns whether this client was waiting."""
        how = [word.upper() for word in args[1:]]
        if how not in ([], [b"TIMEOUT"], [b"ERROR"]):
            raise ErrorReply("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
        waiter = self._waiting.get(integer(args[0]))
        if waiter is None:
            return 0
        if how == [b"ERROR"]:
            waiter.empty = ErrorReply(UNBLOCKED)
        waiter.end()
        return 1

    async def close(self) -> None:
        for line in self._lines.values():
            if line.lingers is not None:
                line.lingers.cancel()
        self._lines.clear()
        await cancel_and_wait(*self._tasks)

    def _begin(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # One waiter

    async def _serve(self, client: int, waiter: _Waiter) -> Reply:
        begun = self._loop.time()
        if self._yield_to_earlier_waiters(waiter):
            await asyncio.sleep(0)
        before = next(self._count)
        found = await self._look(waiter)
        if not isinstance(found, WouldBlock):
            return found
        waiter.call = waiter.call._replace(args=found.again, look=BlockingAttempt.AGAIN)
        waiter.empty = found.empty
        self._enter(waiter, [store_key(key, waiter.call.db) for key in found.keys], before)
        self._waiting[client] = waiter
        timer = found.seconds and self._loop.call_at(begun + found.seconds, waiter.end)
        try:
            return await self._wait(waiter)
        finally:
            if timer:
                timer.cancel()
            del self._waiting[client]
            self._leave(waiter)

    async def _wait(self, waiter: _Waiter) -> Reply:
        while not waiter.is_over:
            if not waiter.is_due:
                waiter.bell = self._loop.create_future()
                await waiter.bell
                continue
            waiter.is_due = False
            try:
                found = await self._look(waiter)
            except ShardKVError as error:
                waiter.is_due = True
                if not (isinstance(error, Unavailable | Overloaded) and error.retriable):
                    raise
                await asyncio.sleep(POLL_SECONDS)
                continue
            except BaseException:
                waiter.is_due = True
                raise
            if not isinstance(found, WouldBlock):
                waiter.is_due = True  # as far as the others know
                if found is not None:
                    return found
        return waiter.empty

    async def _look(self, waiter: _Waiter) -> Reply:
        """An answer, or `WouldBlock`; None if it was over before its turn came."""
        request = Request([waiter.call], False, waiter.ticket, lambda: not waiter.is_over)
        answers = await self._rounds.join(request)
        return None if answers is None else answers[0]

    def _yield_to_earlier_waiters(self, waiter: _Waiter) -> bool:
        """What has come a moment ago may not be told yet. It belongs to those who wait already."""
        if waiter.kind is Stream:
            return False
        lines = [self._lines[name] for name in names_of([waiter.call]) if name in self._lines]
        for line in lines:
            line.wake()
        return bool(lines)

    async def _put_back(self, call: Call, serving: "asyncio.Task[Reply]") -> None:
        """Undo what was taken for a client that has gone meanwhile."""
        try:
            if words := undo_command(call.name, call.args, await serving):
                answers = await self._rounds.run([Call(words[0].decode(), words[1:], call.db)])
                if answers and isinstance(answers[0], ErrorReply):
                    raise answers[0]
        except (ErrorReply, ShardKVError) as error:
            log.warning(
                "the %s of a disconnected client may have lost an element: %s", call.name, error
            )

    # The waiters of a key

    def _enter(self, waiter: _Waiter, names: Iterable[bytes], looked: int) -> None:
        for name in dict.fromkeys(names):
            line = self._lines.get(name)
            if line is None:
                line = self._lines[name] = _WaitQueue(name)
                line.task = self._begin(self._follow(line))
            if line.lingers is not None:
                line.lingers.cancel()
                line.lingers = None
            line.kinds.setdefault(waiter.kind, {})[waiter] = None
            waiter.lines.append(line)
            waiter.is_due |= line.changed > looked

    def _leave(self, waiter: _Waiter) -> None:
        for line in waiter.lines:
            others = line.kinds[waiter.kind]
            del others[waiter]
            if not others:
                del line.kinds[waiter.kind]
            elif waiter.is_due and waiter.kind is not Stream:
                line.wake()
                for other in islice((each for each in others if each.bell), 2):
                    other.wake()  # so twice as many look each time while all find something
            if not line.kinds and self._lines.get(line.name) is line:
                seconds = LINGER_SECONDS if len(self._lines) < WATCHES_MAX // 2 else 0
                line.lingers = self._loop.call_later(seconds, self._forget, line)

    def _forget(self, line: _WaitQueue) -> None:
        if self._lines.get(line.name) is line:
            del self._lines[line.name]
        assert line.task is not None, "a queue gets its task when it is created"
        line.task.cancel()

    def _changed(self, names: Iterable[bytes]) -> None:
        """These keys may have something now."""
        for name in names:
            if (line := self._lines.get(name)) is not None:
                line.changed = next(self._count)
                line.wake()

    async def _follow(self, line: _WaitQueue) -> None:
        """Tell the waiters of a key when to look, until it is forgotten."""
        try:
            while True:
                if self._watches < WATCHES_MAX:
                    await self._watch(line.name)
                await asyncio.sleep(POLL_SECONDS)
                self._changed([line.name])
        except ShardKVError as error:  # the user may not, or no more
            for waiters in line.kinds.values():
                for waiter in waiters:
                    waiter.empty = error_reply_for(error)
                    waiter.end()
            self._forget(line)

    async def _watch(self, name: bytes) -> None:
        """Returns if no watch can begin for now."""
        self._watches += 1
        try:
            async with self._kv.watch(key=name) as watch:
                self._changed([name])  # whatever happened before it began
                async for _ in watch:
                    self._changed([name])
            raise Closed()
        except (Unavailable, Overloaded) as error:
            if not error.retriable:
                raise
        finally:
            self._watches -= 1
