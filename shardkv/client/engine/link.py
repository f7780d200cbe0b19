"""The base class of a client's links to a group: queues operations and batches them into frames.

Operations that arrive while a frame is in flight form the next frame. A second frame is pipelined
only if at least as many operations are queued as are in flight, or if the response is late, so that
a slow frame does not block the queue. Without this rule, a client of several groups would send ever
smaller frames, because the callers that one group answers spread their next requests over all
groups. A frame costs its group as much as about 20 operations.

`leader_link` and `replica_link` choose the destination of a frame and interpret its response.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from math import inf
from random import Random
from typing import Any, Final, NamedTuple

from labrpc.backoff import Backoff
from labrpc.calls import CONTROL, NORMAL, AnnotatedMethod, annotate
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardkv.client.engine.backlog import Backlog
from shardkv.client.engine.operation import TICK_SECONDS, Pending
from shardkv.errors import (
    PermissionDenied,
    RequestShed,
    ShardKVError,
    with_cause,
)
from shardkv.protocol.kv import Result

EAGER_OPERATIONS: Final = 64
"""A frame is pipelined when this many operations are queued, and as many as are in flight."""
LINGER_SECONDS: Final = 0.005
LATE_SECONDS_MAX: Final = 0.1
"""Bounds on the delay after which a frame is pipelined regardless of its size.

The delay is twice the latency of the last response, measured from when the last frame was sent.
"""
ROUNDING_SECONDS: Final = 0.001
"""How early a timer may fire, because uvloop has millisecond resolution.

Such a timer counts as on time. Rescheduling it for the remainder would cause a busy loop.
"""
FRAME_HEAD_BYTES: Final = 64
QUEUED_MIN: Final = 1_024
"""Finished operations are purged from the queue only when it is longer than this."""
FAILURE_MEMORY_SECONDS: Final = 10.0
"""How long a failure is quoted in timeout errors, unless a successful reply clears it earlier."""
LATE_REPLY_SECONDS_MAX: Final = 30.0
"""How long after a frame was sent its reply is still accepted."""


class LinkCallbacks(NamedTuple):
    """The callbacks through which links return operations to their `Operations` engine."""

    on_result: Callable[[GroupId, Pending, Result], None]
    """Called with the group's result."""
    on_error: Callable[[Pending, ShardKVError], None]
    """Called when the operation cannot succeed."""
    on_invalid: Callable[[Pending, str], None]
    """Called with the reason when a server rejected the operation's frame as invalid."""
    try_reroute: Callable[[GroupId, Pending], bool]
    """Reroutes the operation if it now belongs to another group, and returns whether it did."""
    on_denied: Callable[[Pending, PermissionDenied], None]
    """Called when the client lacks permission for the operation, which no replica would grant."""
    on_round_failed: Callable[[GroupId, bool], None]
    """Called after every member has failed, because the membership may have changed.

    The second argument is whether any member responded.
    """


class Link[P: Pending]:
    """A queue of one client's operations for one group."""

    def __init__(
        self,
        gid: GroupId,
        transport: Transport,
        rng: Random,
        callbacks: LinkCallbacks,
    ) -> None:
        self.gid = gid
        self.config_number = 0  # The configuration that the client routes by.
        self._failure = ""
        self._failure_at = 0.0
        self._transport = transport
        self._callbacks = callbacks
        self._on_result = callbacks.on_result  # Cached, because every operation calls it.
        self._loop = asyncio.get_running_loop()
        self._backoff = Backoff(rng)
        self._members: tuple[Address, ...] = ()
        self._any_responded = False  # Whether any member has responded since the last failed round.
        self._queue: deque[P] = deque()
        self._urgent: deque[P] = deque()  # Operations that overtake a backlog in `_queue`.
        self._steps = 1  # The round trips that a caller needs, of which a frame is the first.
        self.backlog = Backlog()
        self._queued_max = QUEUED_MIN  # Queue length at which finished operations are purged.
        self._flushing = False
        self._last_sent = 0.0
        self._in_flight = 0  # Number of operations in flight.
        # Delay after which a response no longer blocks the queue.
        self._late_seconds = LINGER_SECONDS
        self._linger_timer: asyncio.TimerHandle | None = None
        self._backoff_timer: asyncio.TimerHandle | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}

    @property
    def failure(self) -> str:
        """The latest failure, for timeout errors, or "" if there is no recent one."""
        return (
            self._failure if self._loop.time() - self._failure_at < FAILURE_MEMORY_SECONDS else ""
        )

    @failure.setter
    def failure(self, text: str) -> None:
        self._failure = text
        self._failure_at = self._loop.time()

    def set_members(self, members: Sequence[Address], config_number: int) -> None:
        """Update the client addresses of the group's members from the latest configuration."""
        self.config_number = config_number
        if tuple(members) != self._members:
            self._members = tuple(members)
            self._on_members_changed()
        self._schedule_flush()

    def _on_members_changed(self) -> None:
        """Forget what was known about the earlier members."""
        raise NotImplementedError

    def enqueue(self, pending: P) -> None:
        """Queue an operation for sending."""
        if (pending.priority == CONTROL or pending.key is None) and self._try_overtake(pending):
            return
        self._queue.append(pending)
        if len(self._queue) > self._queued_max:
            # Frames take only from the head, so a few long-lived operations there would keep
            # finished ones in the queue.
            self._queue = deque([each for each in self._queue if not each.future.done()])
            self._queued_max = 2 * len(self._queue) + QUEUED_MIN
        if not self._flushing:
            self._schedule_flush()

    def _try_overtake(self, pending: P) -> bool:
        """Queue an operation that others wait for ahead of a backlog, and return whether so."""
        return False

    def drain_queue(self) -> list[P]:
        """Remove and return all queued operations that are not in flight, in order."""
        waiting = [*self._urgent, *self._queue]
        self._urgent.clear()
        self._queue.clear()
        return waiting

    def close(self) -> list["asyncio.Task[None]"]:
        """Stop sending, and return the cancelled tasks for the caller to await."""
        self._members = ()
        for timer in (self._linger_timer, self._backoff_timer):
            if timer is not None:
                timer.cancel()
        self._linger_timer = self._backoff_timer = None
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        return tasks

    # Batching

    def _flush(self) -> None:
        """Send the frames that are due. Implementations must first set `_flushing` to False."""
        raise NotImplementedError

    def _on_frame_done(self, to: Address) -> None:
        """Account for the end of a frame to this member, whatever its outcome."""
        raise NotImplementedError

    def _schedule_flush(self) -> None:
        """Schedule one flush after this event loop iteration, to batch all of its operations."""
        if not self._flushing and (self._queue or self._urgent):
            self._flushing = True
            self._loop.call_soon(self._flush)

    def shed_error(self) -> RequestShed:
        """Return the error for an operation that overload has kept from running."""
        cause = f"group {self.gid} is overloaded"
        return with_cause(RequestShed(f"{cause}: nothing was done"), cause)

    def _prepare_backlog(self, count: int) -> None:
        """Bring the `count` operations that are most worth sending to the front of the queue.

        An operation is shed only if another takes its place. Otherwise, merely waiting for the next
        frame could get it shed, and its retries too, and that would count as further overload.
        """
        backlog, now = self.backlog, self._loop.time()
        is_newest_first = now < backlog.newest_first_until
        may_shed = now < backlog.sheds_until
        chosen: list[P] = []
        while self._queue and self._queue[0].future.done():
            backlog.on_abandoned(self._queue.popleft(), now)
        if not is_newest_first and not may_shed:
            return
        while self._queue and len(chosen) < count:
            opens_session = self._queue[0].key is None
            takes_newest = is_newest_first and not opens_session
            pending = self._queue.pop() if takes_newest else self._queue.popleft()
            if pending.future.done():
                backlog.on_abandoned(pending, now)
            elif len(chosen) + len(self._queue) >= count and backlog.should_shed(pending, now):
                self._callbacks.on_error(pending, self.shed_error())
            else:
                chosen.append(pending)
        self._queue.extendleft(reversed(chosen))

    def _annotate(
        self, method: str, batch: Sequence[P], now: float, on_late_reply: Callable[[bytes], None]
    ) -> AnnotatedMethod:
        """Return the method for a frame, with the priority and the deadlines of its operations.

        The node gets the earliest deadline, so it starts no operation whose caller has given up.
        """
        priority = batch[0].priority
        first, last = inf, -inf
        for pending in batch:
            if pending.deadline < first:
                first = pending.deadline
            if pending.deadline > last:
                last = pending.deadline
            if pending.priority != priority:
                priority = NORMAL
        if first < now + TICK_SECONDS:  # Callers wait until the end of their tick (`Deadlines`).
            first = (int(first / TICK_SECONDS) + 1) * TICK_SECONDS
        elif self.backlog.is_shedding:
            first = now + (first - now) / self._steps
        if last > now + LATE_REPLY_SECONDS_MAX:
            last = now + LATE_REPLY_SECONDS_MAX
        return annotate(method, priority, first, last + TICK_SECONDS, on_late_reply)

    def _can_pipeline(self) -> bool:
        """Return whether a frame may be pipelined now. If not, schedule another check."""
        many = max(EAGER_OPERATIONS, self._in_flight)
        return len(self._queue) >= many or self._is_due(self._late_seconds)

    def _record_latency(self, seconds: float) -> None:
        self._late_seconds = min(max(LINGER_SECONDS, 2 * seconds), LATE_SECONDS_MAX)

    def _is_due(self, seconds: float) -> bool:
        """Return whether `seconds` have passed since the last frame. If not, schedule a check."""
        due = self._last_sent + seconds
        if self._loop.time() > due - ROUNDING_SECONDS:
            return True
        if self._linger_timer is None:
            self._linger_timer = self._loop.call_at(due, self._on_linger)
        return False

    def _on_linger(self) -> None:
        self._linger_timer = None
        self._schedule_flush()

    def _send(self, to: Address, exchange: Coroutine[Any, Any, None]) -> None:
        self._last_sent = self._loop.time()
        task = self._loop.create_task(exchange)
        self._tasks[task] = None
        task.add_done_callback(partial(self._on_task_done, to))

    def _on_task_done(self, to: Address, task: "asyncio.Task[None]") -> None:
        del self._tasks[task]
        self._on_frame_done(to)
        if task.cancelled():
            return  # The link or the event loop is closing, so a new task would never run.
        if (error := task.exception()) is not None:
            raise error  # This is a bug, so let the loop's exception handler report it.
        if self._queue or self._urgent:
            # Callers that this frame has just answered may come back through a socket, as HTTP
            # clients do. One more loop iteration lets those that are already back join the next
            # frame. Otherwise they would settle into two groups that take turns, at twice the
            # number of replication rounds.
            self._loop.call_soon(self._schedule_flush)

    # Retries

    def _requeue(self, batch: Sequence[P]) -> None:
        """Requeue operations at the front, to be sent after this frame or the backoff ends."""
        stay = [
            p for p in batch if not p.future.done() and not self._callbacks.try_reroute(self.gid, p)
        ]
        self._queue.extendleft(reversed(stay))

    def _send_batch(self, to: Address, batch: list[P]) -> None:
        """Send these operations now, in a frame of their own."""
        raise NotImplementedError

    def _bisect_invalid(self, to: Address, batch: list[P], reason: str) -> None:
        """Handle a frame that was rejected as invalid, so that only the invalid operations fail.

        The rejection does not say which operation caused it, so the halves are sent separately
        until that operation is alone. This is safe because a rejected frame has no effect, and each
        write keeps its sequence number.
        """
        if len(batch) == 1:
            self._callbacks.on_invalid(batch[0], reason)
            return
        middle = len(batch) // 2
        self._send_batch(to, batch[:middle])
        self._send_batch(to, batch[middle:])

    def _report_failed_round(self) -> None:
        """Notify the engine that every member has been tried without success."""
        responded, self._any_responded = self._any_responded, False
        self._callbacks.on_round_failed(self.gid, responded)

    def _back_off(self, minimum: float = 0.0) -> None:
        """Back off for `minimum` seconds plus the next backoff delay."""
        self._start_backoff(minimum + self._backoff.next())

    def _start_backoff(self, seconds: float) -> None:
        if self._backoff_timer is None:
            self._backoff_timer = self._loop.call_later(seconds, self._on_backoff_done)

    def _on_backoff_done(self) -> None:
        self._backoff_timer = None
        self._schedule_flush()
