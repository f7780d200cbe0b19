"""Lets commands for the same keys go together, whoever sends them.

While a transaction on a key is away, commands that name this key gather in its *lane*. Then all of
them run, one after another, as the next transaction. So a hundred clients that push to one queue
cost one entry of the log a round, and none of them loses a race against another one of this
gateway.

Any order within a round is right: all of its commands were asked for before it read, and none is
answered before it ends.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from raft.host.background import cancel_and_wait
from shardkv.errors import InvalidArgument, NotAllowed
from shardkv.limits import KIB
from shardkv.redis.commands.blocking import keys_of
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import store_key
from shardkv.redis.executor import CommandExecutor
from shardkv.redis.scripts import SCRIPTS

ROUND_COMMANDS_MAX: Final = 512
ROUND_KEYS_MAX: Final = 256
ROUND_BYTES_MAX: Final = 256 * KIB
"""Of all arguments: what is appended must fit into one value."""


class Request:
    """Commands of one client, and where it waits for their answers.

    Args:
        is_whole: Whether all that they see must be of one moment.
        ticket: Of a command that waits for a key: the lowest goes first.
        is_wanted: Asked when its round begins; if it says no the commands are left out.
    """

    def __init__(
        self,
        calls: Sequence[Call],
        is_whole: bool = False,
        ticket: int | None = None,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        self.calls, self.is_whole, self.ticket, self.is_wanted = calls, is_whole, ticket, is_wanted
        self.names = names_of(calls)
        self.size = sum([len(arg) for call in calls for arg in call.args])
        self.answers: asyncio.Future[list[Reply] | None]
        self.answers = asyncio.get_running_loop().create_future()
        self.held: list[bytes] = []  # its keys that lead to its lane

    def end(self, outcome: list[Reply] | BaseException | None) -> None:
        if self.answers.done():  # its client has gone
            return
        if isinstance(outcome, asyncio.CancelledError):
            self.answers.cancel()
        elif isinstance(outcome, BaseException):
            self.answers.set_exception(outcome)
        else:
            self.answers.set_result(outcome)


class CommandBatcher:
    """Runs commands as `CommandExecutor` does."""

    def __init__(self, runner: CommandExecutor) -> None:
        self.runner = runner
        self.remembered = runner.remembered
        self._lanes: dict[bytes, deque[Request]] = {}  # of keys with a request that has not ended
        self._uses: Counter[bytes] = Counter()
        self._tasks: set[asyncio.Task[Any]] = set()

    def is_busy(self, name: bytes) -> bool:
        """Whether a transaction on this key is under way."""
        return name in self._lanes

    async def run(
        self, calls: Sequence[Call], watched: Mapping[bytes, int] | None = None
    ) -> list[Reply] | None:
        """See `CommandExecutor.run`."""
        if watched or any(call.name in SCRIPTS for call in calls):  # they would spoil a round
            return await self.runner.run(calls, watched)
        request = Request(calls, is_whole=watched is not None)
        writes = any(call.command.flags == "write" for call in calls)
        if not request.names or (len(request.names) > 1 and not writes):
            return await self.runner.run(calls, watched)
        return await self.join(request)

    def join(self, request: Request) -> "asyncio.Future[list[Reply] | None]":
        """Let it go with the next round of its keys. The answers are None if it was left out."""
        lanes = self._lanes
        lane = next((lanes[name] for name in request.names if name in lanes), None)
        if lane is None:
            lane = deque()
            task = asyncio.ensure_future(self._drive(lane))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        lane.append(request)
        request.held = [name for name in request.names if lanes.setdefault(name, lane) is lane]
        self._uses.update(request.held)
        return request.answers

    async def _drive(self, lane: deque[Request]) -> None:
        """Round after round, as long as anybody waits."""
        some: list[Request] = []
        try:
            while lane:
                if seconds := self.runner.pace.pause(lane[0].names):
                    await asyncio.sleep(seconds)
                _fill(some, lane, is_whole=True)
                await self._carry_out(some, lane)
                self._release(some)
                some = []
                if lane:
                    await asyncio.sleep(0)  # waiters that were woken take their places
        except asyncio.CancelledError:
            for each in (*some, *lane):
                each.answers.cancel()
            raise

    def _release(self, some: Sequence[Request]) -> None:
        for each in some:
            each.end(None)  # if it was left out
            for name in each.held:
                self._uses[name] -= 1
                if not self._uses[name]:
                    del self._uses[name], self._lanes[name]

    async def _carry_out(self, taken: list[Request], lane: deque[Request]) -> None:
        """A round that has lost a race takes along who has come to the lane meanwhile."""
        is_whole = any(each.is_whole for each in taken)
        some: list[Request] = []

        def calls() -> list[Call]:
            _fill(taken, lane, is_whole)
            some[:] = _in_order([each for each in taken if each.is_wanted()])
            return [call for each in some for call in each.calls]

        try:
            answers = await self.runner.run(calls(), {} if is_whole else None, calls)
        except (ErrorReply, InvalidArgument, NotAllowed) as error:  # nothing was done
            if len(some) <= 1:
                for each in some:
                    each.end(error)
                return
        except Exception as error:
            for each in some:
                each.end(error)
            return
        else:
            assert answers is not None, "a run without watched keys always returns replies"
            left = iter(answers)
            for each in some:
                each.end([next(left) for _ in each.calls])
            return
        for half in (some[: len(some) // 2], some[len(some) // 2 :]):  # one's fault is its own
            await self._carry_out(half, deque())

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        await self.runner.close()


def _fill(some: list[Request], lane: deque[Request], is_whole: bool) -> None:
    """Add those that fit into one transaction with these; one at least if there is none.

    Args:
        is_whole: Whether it is one that sees all of one moment, or may become so.
    """
    if not lane:
        return
    names = {name for each in some for name in each.names}
    count, size = sum([len(each.calls) for each in some]), sum([each.size for each in some])
    while lane and (is_whole or not lane[0].is_whole):
        count, size = count + len(lane[0].calls), size + lane[0].size
        names.update(lane[0].names)
        is_full = count > ROUND_COMMANDS_MAX or size > ROUND_BYTES_MAX
        if some and (is_full or len(names) > ROUND_KEYS_MAX):
            break
        some.append(lane.popleft())


def _in_order(some: list[Request]) -> list[Request]:
    """Those that wait for a key stand where the first of them does, by their tickets."""
    waiters = [each for each in some if each.ticket is not None]
    if len(waiters) < 2:
        return some
    at = some.index(waiters[0])
    waiters.sort(key=lambda each: each.ticket or 0)
    return [*some[:at], *waiters, *[each for each in some[at:] if each.ticket is None]]


def names_of(calls: Sequence[Call]) -> list[bytes]:
    """The names in the store of the keys that these commands name."""
    names: dict[bytes, None] = {}
    for call in calls:
        try:
            for key in keys_of(call.name, call.args) or call.named():
                names[store_key(key, call.db)] = None
        except ErrorReply:  # the command will say so
            continue
    return list(names)
