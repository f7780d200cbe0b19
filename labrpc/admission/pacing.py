"""Limits the bytes per second that writers may send to storage that is behind with compaction.

The rate is a function of the *debt*, which runs from 0 to 1, where the storage would block all
writes. It needs no estimate of the disk's speed: the debt grows until the rate matches that speed.

A write costs the time that its bytes take at that rate. Invariants:

- **Writers below the rate do not wait.** Unused time is saved up to `BURST_SECONDS`.
- **A write waits for its own cost, never for that of a larger one.** Waiting flows share the time
  (processor sharing), and a write starts when it is paid for, so the heaviest writer waits longest.
- **Every writer makes progress.** The rate is never 0, and if a write has waited too long, its flow
  keeps what it has paid for the retry.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from labrpc.admission.fair_queue import BULK_CHARGE
from labrpc.calls import BULK, Caller

HALF_DEBT_RATE: Final = 8 * 1024 * 1024
RATE_MIN: Final = 64 * 1024
BURST_SECONDS: Final = 0.1
SMALL_BYTES: Final = 8 * 1024
"""Writes up to this size have their own flow, because a connection may carry many callers."""
SMALL_SHARE: Final = 0.25
"""Small writes may use this share of the rate in addition, even while others are waiting."""
TICK_SECONDS: Final = 0.01
RETRY_SECONDS_MAX: Final = 5.0
"""For how long a flow without waiting writes keeps what it has paid."""


def rate_at(debt: float) -> float:
    """Return the permitted bytes per second.

    The rate falls with the square of the remaining headroom, which therefore lasts through a long
    compaction.
    """
    return max(2 * HALF_DEBT_RATE * (1 - debt) ** 2 / debt, RATE_MIN) if debt else inf


class _Allowance:
    """A token bucket that holds seconds."""

    def __init__(self) -> None:
        self.empty_at = -inf

    def try_spend(self, seconds: float, now: float) -> bool:
        empty_at = max(self.empty_at, now - BURST_SECONDS) + seconds
        if empty_at <= now:
            self.empty_at = empty_at
        return empty_at <= now

    def drain(self, now: float) -> float:
        seconds, self.empty_at = min(now - self.empty_at, BURST_SECONDS), now
        return seconds


class _Write(NamedTuple):
    size: int
    debt: Callable[[], float]
    expires_at: float
    future: "asyncio.Future[bool]"


class _Flow:
    """The waiting writes of one source, priority and size class."""

    def __init__(self, weight: int) -> None:
        self.weight = weight
        self.writes: deque[_Write] = deque()
        self.paid_bytes = 0.0
        self.served_at = -inf

    def serve(self, seconds: float, now: float) -> float:
        """Spend time on the writes in order, and return what is left of it."""
        self.served_at = now
        while self.writes:
            write = self.writes[0]
            if not write.future.done():
                rate = rate_at(write.debt())
                needed = max(write.size - self.paid_bytes, 0.0) / rate
                if needed <= seconds:
                    seconds -= needed
                    self.paid_bytes = max(self.paid_bytes - write.size, 0.0)
                    write.future.set_result(True)
                else:
                    self.paid_bytes += seconds * rate
                    seconds = 0.0
                    if now < write.expires_at:
                        break
                    write.future.set_result(False)
            self.writes.popleft()
        return seconds


class PacingQueue:
    """The writes of one node that wait for compaction.

    Attributes:
        waited_seconds: The total time during which any write was waiting.
    """

    def __init__(self) -> None:
        self.waited_seconds = 0.0
        self._loop = asyncio.get_running_loop()
        self._flows: dict[tuple[object, int, bool], _Flow] = {}
        self._allowance = _Allowance()
        self._small_allowance = _Allowance()
        self._is_ticking = False

    def try_admit(self, size: int, caller: Caller, debt: float) -> bool:
        """Return whether a write of `size` bytes may start now, and if so, charge it."""
        if not debt:
            return True
        seconds, now = size / rate_at(debt), self._loop.time()
        is_small = size <= SMALL_BYTES and caller.priority != BULK
        if is_small and self._small_allowance.try_spend(seconds / SMALL_SHARE, now):
            return True
        return not self._is_ticking and self._allowance.try_spend(seconds, now)

    def wait(
        self, size: int, caller: Caller, debt: Callable[[], float], seconds_max: float
    ) -> "asyncio.Future[bool]":
        """Queue a write after `try_admit` has failed. The result is False if its time runs out."""
        key = caller.source, caller.priority, size <= SMALL_BYTES
        flow = self._flows.get(key)
        if flow is None:
            flow = self._flows[key] = _Flow(1 if caller.priority == BULK else BULK_CHARGE)
        now = self._loop.time()
        write = _Write(size, debt, now + seconds_max, self._loop.create_future())
        flow.writes.append(write)
        if not self._is_ticking:
            self._tick(now)
        return write.future

    def _tick(self, previous: float) -> None:
        now = self._loop.time()
        self.waited_seconds += now - previous
        seconds = max(self._allowance.drain(now), now - previous)
        waiting = [flow for flow in self._flows.values() if flow.writes]
        weights = sum(flow.weight for flow in waiting)
        # Small writes go first, so that the others get the time that they leave.
        for flow in sorted(waiting, key=lambda flow: flow.writes[0].size):
            share = seconds * (flow.weight / weights)
            seconds -= share - flow.serve(share, now)
            weights -= flow.weight
        self._allowance.empty_at -= seconds
        self._flows = {
            key: flow
            for key, flow in self._flows.items()
            if flow.writes or (flow.paid_bytes and now - flow.served_at < RETRY_SECONDS_MAX)
        }
        self._is_ticking = any(flow.writes for flow in waiting)
        if self._is_ticking:
            self._loop.call_later(TICK_SECONDS, self._tick, now)
