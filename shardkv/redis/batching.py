"""Batching of commands on the same keys, across connections.

While a transaction on a key is in flight, commands on that key queue in its *lane*. They then run
one after another as a single transaction, called a *round*. If 100 clients push to one list, each
round therefore costs one Raft log entry, and clients of the same gateway do not conflict with each
other.

Any order within a round is linearizable, because all its commands were received before it read
anything, and none gets a reply before it completes.

A pipeline writes its keys atomically, which takes two-phase commit if they span groups. To share
that cost, requests with several keys also share a lane if they need the same groups. One that needs
fewer joins only if it spans groups itself and the lane is making progress, so that an unavailable
group rarely delays it.

Scripts queue in the same lanes, but form rounds of their own, which run in a worker process.
"""

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raft.host.background import cancel_and_wait, wait_for_event
from raft.types import GroupId
from shardkv.common.limits import KIB, LARGE_TRANSACTION_OPERATIONS_MAX
from shardkv.errors import DiskFull
from shardkv.redis.commands.blocking import stream_keys
from shardkv.redis.commands.table import SCRIPTS, Call
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import store_key
from shardkv.redis.errors import COMMAND_ERRORS
from shardkv.redis.evaluation import may_write, needs_space
from shardkv.redis.executor import CommandExecutor
from shardkv.redis.outages import Deadline, RunRetryPolicy, waits_for_store

ROUND_COMMANDS_MAX: Final = 1024
ROUND_SCRIPTS_MAX: Final = 64
"""Maximum number of commands in a round of scripts."""
ROUND_KEYS_MAX: Final = 256
CROSS_GROUP_KEYS_MAX: Final = 1024
"""Replaces `ROUND_KEYS_MAX` in a lane that spans groups, where a round has a cost per shard."""
ROUND_BYTES_MAX: Final = 256 * KIB
"""Maximum total size of a round's arguments. The appended effects must fit into one value."""
RETRIED_KEYS_MAX: Final = 32
"""Replaces these limits after a shared round has conflicted, as a large one would again."""
SHARED_SECONDS_MAX: Final = 0.25
"""A request with other keys does not queue behind a round that has run for longer than this."""
GATHER_SHARE: Final = 0.5
"""How long a lane that spans groups waits for its clients to return, relative to its last round."""


class Request:
    """One client's commands, and the future for their replies.

    Args:
        is_transaction: Whether the commands are those of a `MULTI`.
        ticket: For a blocking command, its position in the waiting order. The lowest runs first.
        is_wanted: Called when the round starts. If it returns False, the commands are skipped.
    """

    def __init__(
        self,
        calls: Sequence[Call],
        deadline: Deadline,
        is_transaction: bool = False,
        ticket: int | None = None,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> None:
        self.calls = calls
        self.ticket = ticket
        self.is_wanted = is_wanted
        self.names = store_keys_of(calls)
        self.has_scripts = any(call.name in SCRIPTS for call in calls)
        self.deadline = deadline
        self.is_transaction = is_transaction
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


class _Lane(deque[Request]):
    """The requests that wait for the next rounds."""

    groups: frozenset[GroupId] = frozenset()
    """The groups of the requests that may join although they have no key in common with it."""
    round_started_at = math.inf
    has_committed = False
    """Whether a round has succeeded, which shows that the groups were available just now."""
    on_append: Callable[[], None] | None = None

    @property
    def is_cross_group(self) -> bool:
        return len(self.groups) > 1

    async def gather(self, count: int, seconds: float) -> None:
        """Wait until this many requests are queued, but no longer than `seconds`.

        The clients would otherwise split into two sets that take turns, and need twice the rounds.
        """
        is_complete = asyncio.Event()
        self.round_started_at = math.inf
        self.on_append = lambda: is_complete.set() if len(self) >= count else None
        await wait_for_event(is_complete, seconds)
        self.on_append = None


class CommandBatcher:
    """Batches commands by key and runs them with a `CommandExecutor`.

    Attributes:
        wake_waiters: Makes the clients that are blocked on the keys of these requests queue an
            attempt in the next event loop iteration. It returns whether there are any.
    """

    def __init__(self, executor: CommandExecutor) -> None:
        self.executor = executor
        self.cache = executor.cache
        self.wake_waiters: Callable[[Sequence[Request]], bool] = lambda requests: False
        # The lanes of keys that have unfinished requests.
        self._lanes: dict[bytes, _Lane] = {}
        self._shared_lanes: dict[frozenset[GroupId], _Lane] = {}
        self._time = asyncio.get_running_loop().time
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
        request = Request(calls, deadline, is_transaction=watched is not None)
        writes = request.has_scripts or may_write(calls)
        limit = LARGE_TRANSACTION_OPERATIONS_MAX
        if len(request.names) > limit:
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
            lane = self._lane_for(request)
        lane.append(request)
        if lane.on_append is not None:
            lane.on_append()
        request.lane_keys = [name for name in request.names if lanes.setdefault(name, lane) is lane]
        self._uses.update(request.lane_keys)
        return request.replies

    def _lane_for(self, request: Request) -> _Lane:
        """Return a shared or new lane for a request none of whose keys is busy."""
        groups: frozenset[GroupId] = frozenset()
        is_plain = not (request.has_scripts or request.is_transaction or request.ticket)
        if is_plain and len(request.names) > 1:
            groups = frozenset(self.executor.reader.point_reads.by_group(request.names))
        since = self._time() - SHARED_SECONDS_MAX
        for lane in self._shared_lanes.values() if groups else ():
            may_need_fewer = len(groups) > 1 and lane.has_committed
            is_suitable = groups <= lane.groups if may_need_fewer else groups == lane.groups
            if is_suitable and lane.round_started_at >= since:
                return lane
        lane = _Lane()
        if groups:
            lane.groups, self._shared_lanes[groups] = groups, lane
        task = asyncio.ensure_future(self._run_lane(lane))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return lane

    async def _run_lane(self, lane: _Lane) -> None:
        """Run rounds until the lane is empty."""
        batch: list[Request] = []
        try:
            while lane:
                if seconds := self.executor.backoff.delay_for(lane[0].names):
                    await asyncio.sleep(seconds)
                lane.round_started_at = self._time()
                _fill_round(
                    batch, lane, CROSS_GROUP_KEYS_MAX if lane.is_cross_group else ROUND_KEYS_MAX
                )
                if not batch[0].has_scripts and self.wake_waiters(batch):
                    await asyncio.sleep(0)
                    # They take part in the round, so that no later command gets their elements.
                    for attempt in [each for each in lane if each.ticket is not None]:
                        lane.remove(attempt)
                        batch.append(attempt)
                await self._run_round(batch, lane)
                self._release(batch)
                served, batch = len(batch), []
                if lane.is_cross_group and served + len(lane) > 1:
                    seconds = min(self._time() - lane.round_started_at, SHARED_SECONDS_MAX)
                    await lane.gather(served + len(lane), GATHER_SHARE * seconds)
                elif lane:
                    await asyncio.sleep(0)  # Let the waiters that were just woken join the lane.
        except asyncio.CancelledError:
            for each in (*batch, *lane):
                each.replies.cancel()
            raise
        finally:
            if self._shared_lanes.get(lane.groups) is lane:
                del self._shared_lanes[lane.groups]

    def _release(self, batch: Sequence[Request]) -> None:
        for each in batch:
            each.finish(None)  # Has an effect only if the request was skipped.
            for name in each.lane_keys:
                self._uses[name] -= 1
                if not self._uses[name]:
                    del self._uses[name], self._lanes[name]

    async def _run_round(self, admitted: list[Request], lane: _Lane) -> None:
        """Run one round. After a conflict, the retry includes newly queued requests."""
        batch: list[Request] = []

        def calls_after_conflict() -> list[Call]:
            if scope.when() is None:  # An abandoned round is about to be canceled.
                if lane.groups:
                    lane.extendleft(reversed(admitted[1:]))
                    del admitted[1:]
                _fill_round(admitted, lane, RETRIED_KEYS_MAX if lane.groups else ROUND_KEYS_MAX)
            return calls()

        def calls() -> list[Call]:
            wanted = [each for each in admitted if each.is_wanted() and not each.replies.done()]
            batch[:] = sorted(wanted, key=lambda each: each.ticket or math.inf)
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
                    watched: dict[bytes, int] | None = {} if admitted[0].is_transaction else None
                    replies = await self.executor.run(
                        calls(), watched, calls_after_conflict, is_current, retry_policy
                    )
                finally:
                    is_running = False
        except (*COMMAND_ERRORS, DiskFull) as error:
            if len(batch) <= 1:
                for each in batch:
                    each.finish(error)
                return
            if isinstance(error, DiskFull):  # Each refusal takes seconds, too long for a bisection.
                for each in batch:
                    if each.ticket is None and any(map(needs_space, each.calls)):
                        each.finish(error)
        except Exception as error:
            for each in batch:
                each.finish(error)
            return
        else:
            assert replies is not None, "a run without watched keys always returns replies"
            lane.has_committed = True
            left = iter(replies)
            for each in batch:
                each.finish([next(left) for _ in each.calls])
            return
        # Bisect, so that an error affects only the request that caused it.
        for half in (batch[: len(batch) // 2], batch[len(batch) // 2 :]):
            await self._run_round(half, _Lane())

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        await self.executor.close()


def _fill_round(batch: list[Request], lane: _Lane, keys_max: int) -> None:
    """Move requests from `lane` to `batch` while they fit into one transaction.

    If `batch` is empty, the first request is moved regardless of its size. Requests that need
    another kind of round stay at the front of the lane.
    """
    if not lane:
        return
    if not batch:
        batch.append(lane.popleft())
    has_scripts = batch[0].has_scripts
    # A `MULTI` with scripts has the limits of a whole run, so it shares no round.
    if has_scripts and batch[0].is_transaction:
        return
    count_max = ROUND_SCRIPTS_MAX if has_scripts else ROUND_COMMANDS_MAX
    names = {name for each in batch for name in each.names}
    count = sum([len(each.calls) for each in batch])
    size = sum([each.size for each in batch])
    skipped: list[Request] = []
    while lane and len(skipped) < ROUND_COMMANDS_MAX:
        if lane[0].has_scripts != has_scripts or (has_scripts and lane[0].is_transaction):
            skipped.append(lane.popleft())
            continue
        count, size = count + len(lane[0].calls), size + lane[0].size
        names.update(lane[0].names)
        if count > count_max or size > ROUND_BYTES_MAX or len(names) > keys_max:
            break
        batch.append(lane.popleft())
    lane.extendleft(reversed(skipped))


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
