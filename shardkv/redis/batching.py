"""Batching of commands on the same keys, across connections.

While a transaction on a key is in flight, commands on that key queue in its *lane*. They then run
one after another as a single transaction, called a *round*. If 100 clients push to one list, each
round therefore costs one Raft log entry, and clients of the same gateway do not conflict with each
other.

Any order within a round is linearizable, because all its commands were received before it read
anything, and none gets a reply before it completes.

Scripts queue in the same lanes, but form rounds of their own, which run in a worker process.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raft.host.background import cancel_and_wait
from shardkv.limits import KIB, LARGE_TRANSACTION_OPERATIONS_MAX
from shardkv.redis.commands.blocking import stream_keys
from shardkv.redis.commands.table import Call
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import store_key
from shardkv.redis.errors import COMMAND_ERRORS
from shardkv.redis.executor import CommandExecutor
from shardkv.redis.outages import Deadline, RunRetryPolicy, waits_for_store
from shardkv.redis.scripts import SCRIPTS

ROUND_COMMANDS_MAX: Final = 512
ROUND_SCRIPTS_MAX: Final = 64
"""Maximum number of commands in a round of scripts."""
ROUND_KEYS_MAX: Final = 256
ROUND_BYTES_MAX: Final = 256 * KIB
"""Maximum total size of a round's arguments. The appended effects must fit into one value."""


class Request:
    """One client's commands, and the future for their replies.

    Args:
        needs_snapshot: Whether the commands must see a consistent snapshot.
        ticket: For a blocking command, its position in the waiting order. The lowest runs first.
        is_wanted: Called when the round starts. If it returns False, the commands are skipped.
    """

    def __init__(
        self,
        calls: Sequence[Call],
        deadline: Deadline,
        needs_snapshot: bool = False,
        ticket: int | None = None,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        self.calls = calls
        self.ticket = ticket
        self.is_wanted = is_wanted
        self.names = store_keys_of(calls)
        self.has_scripts = any(call.name in SCRIPTS for call in calls)
        self.deadline = deadline
        self.needs_snapshot = needs_snapshot
        self.size = sum([len(arg) for call in calls for arg in call.args])
        self.replies: asyncio.Future[list[Reply] | None]
        self.replies = asyncio.get_running_loop().create_future()
        self.lane_keys: list[bytes] = []  # The request's keys that map to its lane.

    def finish(self, outcome: list[Reply] | Exception | None) -> None:
        if self.replies.done():  # The client has disconnected, or the request has expired.
            return
        if isinstance(outcome, Exception):
            self.replies.set_exception(outcome)
        else:
            self.replies.set_result(outcome)


class CommandBatcher:
    """Batches commands by key and runs them with a `CommandExecutor`."""

    def __init__(self, executor: CommandExecutor) -> None:
        self.executor = executor
        self.cache = executor.cache
        # The lanes of keys that have unfinished requests.
        self._lanes: dict[bytes, deque[Request]] = {}
        self._uses: Counter[bytes] = Counter()
        self._tasks: set[asyncio.Task[Any]] = set()

    def is_busy(self, name: bytes) -> bool:
        """Return whether a transaction on this key is in flight."""
        return name in self._lanes

    async def run(
        self, calls: Sequence[Call], watched: Mapping[bytes, int] | None = None
    ) -> list[Reply] | None:
        """See `CommandExecutor.run`.

        Raises:
            Disconnect: The store did not become available in time.
        """
        waits = watched is not None or waits_for_store(calls)
        deadline = Deadline(self.executor.timeout, waits=waits)
        return await deadline.run(partial(self._run, calls, watched, deadline))

    async def _run(
        self, calls: Sequence[Call], watched: Mapping[bytes, int] | None, deadline: Deadline
    ) -> list[Reply] | None:
        request = Request(calls, deadline, needs_snapshot=watched is not None)
        writes = request.has_scripts or any(call.command.flags == "write" for call in calls)
        limit = LARGE_TRANSACTION_OPERATIONS_MAX
        if len(request.names) > limit and (writes or request.needs_snapshot):
            raise ErrorReply(f"ERR transaction too large: the limit is {limit} keys")
        # A changed watched key would fail the whole round.
        if watched or not request.names or (len(request.names) > 1 and not writes):
            retry_policy = RunRetryPolicy(self.executor.new_retry_policy())
            retry_policy.serve([deadline])
            return await self.executor.run(calls, watched, retry_policy=retry_policy)
        return await self.enqueue(request)

    def enqueue(self, request: Request) -> "asyncio.Future[list[Reply] | None]":
        """Queue a request for the next round on its keys. The result is None if it is skipped."""
        lanes = self._lanes
        lane = next((lanes[name] for name in request.names if name in lanes), None)
        if lane is None:
            lane = deque()
            task = asyncio.ensure_future(self._run_lane(lane))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        lane.append(request)
        request.lane_keys = [name for name in request.names if lanes.setdefault(name, lane) is lane]
        self._uses.update(request.lane_keys)
        return request.replies

    async def _run_lane(self, lane: deque[Request]) -> None:
        """Run rounds until the lane is empty."""
        batch: list[Request] = []
        try:
            while lane:
                if seconds := self.executor.backoff.delay_for(lane[0].names):
                    await asyncio.sleep(seconds)
                _fill_round(batch, lane, needs_snapshot=True)
                await self._run_round(batch, lane)
                self._release(batch)
                batch = []
                if lane:
                    await asyncio.sleep(0)  # Let the waiters that were just woken join the lane.
        except asyncio.CancelledError:
            for each in (*batch, *lane):
                each.replies.cancel()
            raise

    def _release(self, batch: Sequence[Request]) -> None:
        for each in batch:
            each.finish(None)  # Has an effect only if the request was skipped.
            for name in each.lane_keys:
                self._uses[name] -= 1
                if not self._uses[name]:
                    del self._uses[name], self._lanes[name]

    async def _run_round(self, admitted: list[Request], lane: deque[Request]) -> None:
        """Run one round. After a conflict, the retry includes newly queued requests."""
        needs_snapshot = any(each.needs_snapshot for each in admitted)
        batch: list[Request] = []

        def calls() -> list[Call]:
            if scope.when() is None:  # An abandoned round is about to be canceled.
                _fill_round(admitted, lane, needs_snapshot)
            wanted = [each for each in admitted if each.is_wanted() and not each.replies.done()]
            batch[:] = _order_by_ticket(wanted)
            retry_policy.serve([each.deadline for each in batch])
            return [call for each in batch for call in each.calls]

        def is_current() -> bool:
            return not any(each.replies.done() for each in batch)

        def stop_if_abandoned() -> None:
            # This also withdraws a commit that is waiting for a leader.
            if is_running and scope.when() is None and all(each.replies.done() for each in batch):
                scope.reschedule(0)

        retry_policy = RunRetryPolicy(self.executor.new_retry_policy(), stop_if_abandoned)
        is_running = True
        try:
            async with asyncio.timeout(None) as scope:
                try:
                    watched: dict[bytes, int] | None = {} if needs_snapshot else None
                    replies = await self.executor.run(
                        calls(), watched, calls, is_current, retry_policy
                    )
                finally:
                    is_running = False
        except COMMAND_ERRORS as error:
            if len(batch) <= 1:
                for each in batch:
                    each.finish(error)
                return
        except Exception as error:
            for each in batch:
                each.finish(error)
            return
        else:
            assert replies is not None, "a run without watched keys always returns replies"
            left = iter(replies)
            for each in batch:
                each.finish([next(left) for _ in each.calls])
            return
        # Bisect, so that an error affects only the request that caused it.
        for half in (batch[: len(batch) // 2], batch[len(batch) // 2 :]):
            await self._run_round(half, deque())

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        await self.executor.close()


def _fill_round(batch: list[Request], lane: deque[Request], needs_snapshot: bool) -> None:
    """Move requests from `lane` to `batch` while they fit into one transaction.

    If `batch` is empty, the first request is moved regardless of its size. Requests that need
    another kind of round stay at the front of the lane.

    Args:
        needs_snapshot: Whether the round reads a consistent snapshot, or can still be made to.
    """
    if not lane:
        return
    if not batch:
        batch.append(lane.popleft())
    has_scripts = batch[0].has_scripts
    # Only a `MULTI` lets a script list keys without seeing earlier writes, so it shares no round.
    if has_scripts and batch[0].needs_snapshot:
        return
    count_max = ROUND_SCRIPTS_MAX if has_scripts else ROUND_COMMANDS_MAX
    names = {name for each in batch for name in each.names}
    count = sum([len(each.calls) for each in batch])
    size = sum([each.size for each in batch])
    skipped: list[Request] = []
    while lane and len(skipped) < ROUND_COMMANDS_MAX:
        if lane[0].has_scripts != has_scripts or (has_scripts and lane[0].needs_snapshot):
            skipped.append(lane.popleft())
            continue
        count, size = count + len(lane[0].calls), size + lane[0].size
        names.update(lane[0].names)
        is_full = count > count_max or size > ROUND_BYTES_MAX or len(names) > ROUND_KEYS_MAX
        if is_full or (lane[0].needs_snapshot and not needs_snapshot):
            break
        batch.append(lane.popleft())
    lane.extendleft(reversed(skipped))


def _order_by_ticket(batch: list[Request]) -> list[Request]:
    """Sort the blocking commands by ticket, and group them at the position of the first one."""
    waiters = [each for each in batch if each.ticket is not None]
    if len(waiters) < 2:
        return batch
    at = batch.index(waiters[0])
    waiters.sort(key=lambda each: each.ticket or 0)
    return [*batch[:at], *waiters, *[each for each in batch[at:] if each.ticket is None]]


def store_keys_of(calls: Sequence[Call]) -> list[bytes]:
    """Return the store keys that these commands refer to."""
    names: dict[bytes, None] = {}
    for call in calls:
        try:
            for key in stream_keys(call.name, call.args) or call.declared_keys():
                names[store_key(key, call.db)] = None
        except ErrorReply:  # The command reports the error when it runs.
            continue
    return list(names)
