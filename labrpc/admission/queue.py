"""The queue in which requests wait while a server is running as much work as it should.

Invariant: **a request is rejected only before it starts,** so a rejection is always definite. It
concerns only this attempt. The caller must remember whether an earlier one may have been applied.

Below the limit (`limit.py`), requests start at once. Above it:

- **Control requests never wait,** and neither do those of a source that asks for far less than an
  equal share (`light_sources.py`).
- **Sources share the server equally** (`fair_queue.py`). Bulk work gets a fraction of a share.
- **A request is rejected when it can no longer meet its deadline,** early enough for the rejection
  to reach its caller. Until then it waits, so a burst succeeds if there is time for it.
- **A source's requests start in order, unless callers are leaving.** A caller that cancels its
  request has a deadline that the server does not know. The oldest requests are then the most likely
  to be abandoned while they run, so the newest start first.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from labrpc.admission.fair_queue import FairQueue
from labrpc.admission.light_sources import LightSources
from labrpc.admission.limit import (
    FOR_REQUESTS,
    LIGHT_COST,
    TARGET_SECONDS,
    ConcurrencyLimit,
    Targets,
)
from labrpc.calls import CONTROL, NORMAL, Caller

LATENCY_MARGIN: Final = 1.25
"""During overload, a request starts only if this multiple of the recent latency remains."""
MARGIN_SHARE_MAX: Final = 0.75
"""The margin leaves some of a request's time for waiting, so that fairness still applies."""
PRESSURE_SECONDS: Final = 1.0
"""For how long a rejection or a cancellation shows that not all requests can be served."""
STUCK_FACTOR: Final = 4
"""A request that has run for this multiple of the usual latency no longer counts as running.

It waits for something other than this server, such as a group without a quorum, and must not block
the requests that could succeed.
"""
LARGE_COST: Final = 128
"""A single request of this cost can make the event loop lag."""
BUSY_SHARE: Final = 0.75
BUSY_SECONDS: Final = 0.3
"""A queue is busy for this long after it has run this share of its limit.

Open connections cannot be taken back, so the rest is a reserve for dips in the throughput.
"""
SAMPLE_COST: Final = 8
"""While no limit applies, small requests share one ticket for each such amount of work."""
CHECK_SECONDS: Final = 0.1
UNCONDITIONAL: Final = Caller(priority=CONTROL)
"""The caller for work that counts against the limit but must not wait."""


class Ticket:
    """The permission to run one request. Pass it to `AdmissionQueue.release` afterward."""

    __slots__ = ("cost", "deadline", "is_light", "load", "started_at", "waited")

    def __init__(self, cost: int, deadline: float, started_at: float, running: int) -> None:
        self.cost = cost
        self.load = running + cost
        self.deadline = deadline
        self.started_at = started_at
        self.waited = 0.0
        self.is_light = False


class _Waiter:
    __slots__ = ("arrived_at", "cost", "deadline", "future")

    def __init__(self, loop: asyncio.AbstractEventLoop, cost: int, deadline: float) -> None:
        self.future: asyncio.Future[Ticket | None] = loop.create_future()
        self.arrived_at = loop.time()
        self.cost = cost
        self.deadline = deadline


class AdmissionQueue:
    """Admits requests of one kind, whose latencies are comparable.

    `try_admit` spares the common case a coroutine::

        ticket = queue.try_admit(cost, caller) or await queue.wait(cost, caller)

    Args:
        wait_seconds_max: A request is rejected after this long, or at once if the queue holds that
            much work and its source already has a request there. Set this only for callers that
            retry by themselves, so that the backlog stays with them.

    Attributes:
        queued: The number of waiting requests.
        shed_at: When a request was last rejected, or abandoned while it waited.
    """

    def __init__(
        self,
        is_lagging: Callable[[], bool],
        *,
        wait_seconds_max: float = inf,
        targets: Targets = FOR_REQUESTS,
    ) -> None:
        self.limit = ConcurrencyLimit(is_lagging, targets)
        self._is_lagging = is_lagging
        self.queued = 0
        self.shed_at = -inf
        self._wait_seconds_max = wait_seconds_max
        self._stuck_seconds = targets.stuck_seconds
        self._loop = asyncio.get_running_loop()
        self._running: dict[Ticket, None] = {}  # Oldest first.
        self._running_cost = 0
        self._queued_cost = 0
        self._unsampled_cost = 0
        self._light_sources = LightSources()
        self._waiting: FairQueue[_Waiter] = FairQueue(self._prefers_newest)
        self._canceled_at = -inf
        self._timed_out_at = -inf
        self._busy_at = -inf
        self._backpressure_at = -inf
        self._last_wait = 0.0
        self._is_check_scheduled = False

    @property
    def delay(self) -> float:
        """The current queueing delay in seconds, before and after admission. 0 without a queue."""
        if self._loop.time() - self.limit.reached_at > PRESSURE_SECONDS:
            return 0.0
        return self._last_wait + self.limit.queueing_delay(self.limit.latency)

    @property
    def is_busy(self) -> bool:
        """Whether the open connections bring so many requests that more would only add delay."""
        return bool(self.queued) or self._loop.time() - self._busy_at < BUSY_SECONDS

    @property
    def retry_seconds(self) -> float:
        """How long a rejected caller should wait before it retries."""
        return min(max(self.delay, TARGET_SECONDS), PRESSURE_SECONDS)

    def record_backpressure(self) -> None:
        """Record that a client was told to send less, so that it sheds its excess by itself."""
        self._backpressure_at = self._loop.time()

    def record_wait(self) -> None:
        """Record that work waits outside of this queue, so that its limit is not lifted."""
        self.limit.reached_at = self._loop.time()

    def has_shed_within(self, seconds: float) -> bool:
        return self._loop.time() - max(self.shed_at, self._backpressure_at) < seconds

    def sample(self, cost: int) -> int:
        """Return the cost with which to admit a request, or 0 if it may run without a ticket.

        Without a limit, a ticket only measures. HTTP and Redis would pay for one on each request.
        """
        if self.limit.is_engaged or self._running_cost >= self.limit.cost:
            return cost
        self._unsampled_cost += cost
        if self._unsampled_cost < SAMPLE_COST:
            return 0
        cost, self._unsampled_cost = self._unsampled_cost, 0
        return cost

    def try_admit(self, cost: int, caller: Caller) -> Ticket | None:
        """Return a ticket if the request may start now."""
        now = self._loop.time()
        if self._running_cost > LIGHT_COST and not self.limit.is_engaged:
            oldest = next(iter(self._running))
            self.limit.check_onset(now - oldest.started_at, self._running_cost, now)
        elif cost > LARGE_COST:
            self._is_lagging()  # Start measuring, so that the next request finds a result.
        if self._running_cost >= BUSY_SHARE * self.limit.cost:
            self._busy_at = now
        is_light = self.limit.is_engaged and self._is_light(cost, caller, now)
        is_full = self._running_cost >= self.limit.cost and not is_light
        if (is_full or caller.deadline <= now) and caller.priority != CONTROL:
            return None
        ticket = Ticket(cost, caller.deadline, now, self._running_cost)
        ticket.is_light = is_light
        self._running[ticket] = None
        self._running_cost += cost
        return ticket

    def try_exceed(self, cost: int) -> Ticket | None:
        """After `try_admit` has failed, return a ticket anyway unless callers are timing out.

        This is for requests that have no deadline and are as costly to queue as to run.
        """
        now = self._loop.time()
        if not self.limit.is_engaged or now - self._timed_out_at < PRESSURE_SECONDS:
            return None
        self.limit.reached_at = now
        self._waiting.serve_next(self._start)  # Otherwise, the waiting requests would starve.
        return self.try_admit(cost, UNCONDITIONAL)

    async def wait(self, cost: int, caller: Caller) -> Ticket | None:
        """Wait after `try_admit` has failed. Return a ticket, or None to reject the request."""
        now = self._loop.time()
        if caller.deadline <= now:
            return None
        self.limit.reached_at = now
        waiter = _Waiter(self._loop, cost, caller.deadline)
        drain_seconds = self._queued_cost / self.limit.cost * self.limit.acceptable_latency
        is_full = drain_seconds >= self._wait_seconds_max and self._waiting.has_items_of(caller)
        self._waiting.add(waiter, caller)
        self.queued += 1
        self._queued_cost += cost
        self._schedule_check()
        reject_at = min(self._latest_start(waiter, now), now + self._wait_seconds_max)
        if is_full or reject_at <= now:
            self._reject(waiter)
            return None
        timer = None if reject_at == inf else self._loop.call_at(reject_at, self._reject, waiter)
        try:
            return await waiter.future
        except asyncio.CancelledError:
            self._on_canceled(waiter)
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def release(self, ticket: Ticket) -> None:
        """Record the end of a request, whatever its outcome, and start waiting ones."""
        self._stop_counting(ticket)
        now = self._loop.time()
        is_late = now > ticket.deadline
        self.limit.record(ticket.cost, ticket.started_at, now, self._running_cost, is_late)
        if self._waiting.flows:
            self._dispatch()

    def release_timed_out(self, ticket: Ticket) -> None:
        """Like `release`, for a request without a deadline whose caller has given up."""
        self._timed_out_at = self._loop.time()
        ticket.deadline = -inf
        self.release(ticket)

    def discard(self, ticket: Ticket) -> None:
        """Like `release`, for a request whose duration says nothing about the load."""
        self._stop_counting(ticket)
        self._dispatch()

    def abandon(self, ticket: Ticket) -> None:
        """Like `release`, for a request that timed out or whose caller left.

        Its duration counts only if the loop lags. Otherwise it may have waited for a group without
        a quorum, which must not throttle the requests for other groups.
        """
        if self._is_lagging():
            self.release(ticket)
        else:
            self.discard(ticket)

    def delay_of(self, ticket: Ticket) -> float:
        """Return for how many seconds the load has delayed an admitted request so far.

        Work within the limit counts as delayed by at most the target. The limit already corrects
        the rest, and callers that reacted to it too would leave the server with too little work.
        """
        delay = self.limit.queueing_delay(self._loop.time() - ticket.started_at)
        return ticket.waited + min(delay, TARGET_SECONDS * max(1.0, ticket.load / self.limit.cost))

    # Scheduling

    def _is_light(self, cost: int, caller: Caller, now: float) -> bool:
        if caller.source is None:
            return False
        # Every request counts toward its source's load. A throughput of 0 keeps one that may not
        # skip the queue from using the share of the light sources.
        may_skip = cost <= LIGHT_COST and caller.priority == NORMAL
        throughput = self.limit.usual_throughput if may_skip else 0.0
        return self._light_sources.record(caller.source, cost, throughput, now)

    def _prefers_newest(self) -> bool:
        return self._loop.time() - self._canceled_at < PRESSURE_SECONDS

    def _latest_start(self, waiter: _Waiter, now: float) -> float:
        """Return when a request must start. The margin is a guess, so a mere burst has none."""
        if now - self.shed_at < PRESSURE_SECONDS:
            margin_max = MARGIN_SHARE_MAX * (waiter.deadline - waiter.arrived_at)
            return waiter.deadline - min(LATENCY_MARGIN * self.limit.latency, margin_max)
        return waiter.deadline

    def _dispatch(self) -> None:
        """Start requests up to the limit. Afterward, either it is reached or nothing waits."""
        while self._waiting.flows and self._running_cost < self.limit.cost:
            self._waiting.serve_next(self._start)

    def _start(self, waiter: _Waiter) -> int:
        """Start a request whose turn has come, unless it is too late. Return the cost to charge."""
        now = self._loop.time()
        self._count_departure(waiter)
        if waiter.future.done() or self._latest_start(waiter, now) <= now:
            self._reject(waiter)
            return 0
        self.limit.reached_at = now
        ticket = Ticket(waiter.cost, waiter.deadline, now, self._running_cost)
        ticket.waited = self._last_wait = now - waiter.arrived_at
        self._running[ticket] = None
        self._running_cost += ticket.cost
        waiter.future.set_result(ticket)
        return ticket.cost

    def _reject(self, waiter: _Waiter) -> None:
        self._remove(waiter)
        if not waiter.future.done():
            self.shed_at = self._loop.time()
            waiter.future.set_result(None)

    def _on_canceled(self, waiter: _Waiter) -> None:
        self.shed_at = self._canceled_at = self._loop.time()
        self._remove(waiter)
        if not waiter.future.cancelled() and (ticket := waiter.future.result()) is not None:
            self.discard(ticket)

    def _remove(self, waiter: _Waiter) -> None:
        if self._waiting.remove(waiter):
            self._count_departure(waiter)

    def _count_departure(self, waiter: _Waiter) -> None:
        self.queued -= 1
        self._queued_cost -= waiter.cost

    def _stop_counting(self, ticket: Ticket) -> None:
        if ticket in self._running:
            del self._running[ticket]
            self._running_cost -= ticket.cost

    def _schedule_check(self) -> None:
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_later(CHECK_SECONDS, self._check_stuck_requests)

    def _check_stuck_requests(self) -> None:
        self._is_check_scheduled = False
        now = self._loop.time()
        if self.limit.is_engaged:
            stuck_seconds = STUCK_FACTOR * max(self.limit.acceptable_latency, self.limit.latency)
        else:
            stuck_seconds = inf if self._is_lagging() else self._stuck_seconds
        for ticket in list(self._running):
            if now - ticket.started_at < stuck_seconds:
                break
            self._stop_counting(ticket)
        self._dispatch()
        if self.queued:
            self._schedule_check()
