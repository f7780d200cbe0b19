"""Spreads work whose cost depends on the data over iterations of the event loop.

The cost of decoding a frame or of reading a page is known only afterward. A thousand such steps
can become ready in one iteration, for example when they share a read barrier. If the node ran them
all there, Raft's heartbeats would be late enough to cause an election.

Invariants:

- **One iteration runs steps for at most `SLICE_SECONDS`,** plus the step that exceeds it.
- **A source is charged for the time that its steps take,** and so for the rows and bytes that they
  read. Sources with waiting steps get equal shares of that time.
- **No step starts after its deadline, or after waiting for `WAIT_SECONDS_MAX`.** The backlog
  therefore stays with the clients, and ends when they leave.
"""

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from labrpc.admission.fair_queue import FairQueue
from labrpc.calls import CONTROL, Caller

SLICE_SECONDS: Final = 0.02
WAIT_SECONDS_MAX: Final = 0.5
"""How long an RPC waits in a queue. After twice as long, its client would resend it."""


class Shed(Exception):
    """A step was rejected without being run."""


class _Waiter(NamedTuple):
    future: "asyncio.Future[Any]"
    step: Callable[[], Any]
    arrived_at: float
    deadline: float


class TimeSlice:
    """Runs the steps of one kind of work.

    Args:
        clock: It must advance during an iteration, which uvloop's own clock does not.
        wait_seconds_max: Pass infinity for steps that cannot be rejected.
    """

    def __init__(
        self, clock: Callable[[], float], wait_seconds_max: float = WAIT_SECONDS_MAX
    ) -> None:
        self._clock = clock
        self._wait_seconds_max = wait_seconds_max
        self._spent = 0.0  # Since the last slice began, which may be many iterations ago.
        self._is_spent = False  # Whether steps must wait. If so, the next slice is scheduled.
        self._waiting: FairQueue[_Waiter] = FairQueue()
        self._shed_at = -inf

    @property
    def queued(self) -> int:
        return len(self._waiting)

    @property
    def delay(self) -> float:
        """For how many seconds the oldest step has waited."""
        oldest = self._waiting.oldest()
        return 0.0 if oldest is None else self._clock() - oldest.arrived_at

    def has_shed_within(self, seconds: float) -> bool:
        return self._clock() - self._shed_at < seconds

    async def run[T](self, step: Callable[[], T], caller: Caller) -> T:
        """Run a step at once if time is left, and otherwise in a later iteration.

        Other callbacks may run before and after a step that had to wait.

        Raises:
            Shed: The step's turn did not come in time.
        """
        if self._is_spent and caller.priority != CONTROL:
            future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
            step = partial(copy_context().run, step)  # The slice runs in another caller's context.
            self._waiting.add(_Waiter(future, step, self._clock(), caller.deadline), caller)
            return await future
        started = self._clock()
        try:
            return step()
        finally:
            self._spent += self._clock() - started
            if self._spent >= SLICE_SECONDS and not self._is_spent:
                self._end_slice()

    def _end_slice(self) -> None:
        self._is_spent = True
        asyncio.get_running_loop().call_soon(self._begin_slice)

    def _begin_slice(self) -> None:
        waiting = self._waiting
        overdue = self._clock() - self._wait_seconds_max
        while (oldest := waiting.oldest()) is not None and oldest.arrived_at <= overdue:
            waiting.remove(oldest)
            self._reject(oldest)
        self._spent = 0.0
        while waiting.flows and self._spent < SLICE_SECONDS:
            waiting.serve_next(self._run_waiter)
        if self._spent < SLICE_SECONDS:
            self._is_spent = False
        else:
            self._end_slice()

    def _run_waiter(self, waiter: _Waiter) -> float:
        future = waiter.future
        if future.done() or waiter.deadline <= future.get_loop().time():
            self._reject(waiter)
            return 0.0
        started = self._clock()
        try:
            future.set_result(waiter.step())
        except Exception as error:
            future.set_exception(error)
        seconds = self._clock() - started
        self._spent += seconds
        return seconds

    def _reject(self, waiter: _Waiter) -> None:
        self._shed_at = self._clock()
        if not waiter.future.done():
            waiter.future.set_exception(Shed())
