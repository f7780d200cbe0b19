"""Open-loop and closed-loop loads. They take the time from the running event loop."""

import asyncio
import itertools
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

type Attempt = Callable[[int, float], Awaitable[str | None]]
"""Sends the request with this number and timeout. Returns the kind of error, or None."""

LATE: Final = "late"
"""The kind of error for a success that arrived after the timeout."""
TICK_SECONDS: Final = 0.002
BACKLOG_SECONDS_MAX: Final = 0.1
"""A generator that is further behind skips arrivals, so that it does not prolong a spike."""
BUCKETS_PER_SECOND: Final = 4
RECOVERED_SHARE: Final = 0.99
PATIENT_SECONDS: Final = 20.0
"""The timeout of requests that should not time out."""


class Phase(NamedTuple):
    per_second: float
    seconds: float


@dataclass(slots=True)
class Tally:
    """What happened in one phase of an open-loop load."""

    arrivals: list[int]
    """Requests that were really started, for each bucket of time."""
    successes: list[int]
    """How many of those requests succeeded, at whatever time."""
    completed: int = 0
    """Successes that were received during the phase, at whatever time they were started."""
    attempts: int = 0
    lag_seconds: float = 0.0
    """The longest delay of the generator's own event loop."""
    errors: dict[str, int] = field(default_factory=dict)


class OpenLoop:
    """Starts requests at a fixed rate, whether or not earlier ones have been answered."""

    def __init__(self, attempt: Attempt, timeout: float, tries: int) -> None:
        self._attempt = attempt
        self._timeout = timeout
        self._tries = tries
        self._loop = asyncio.get_running_loop()
        self._current = Tally([], [])
        self._number = 0

    async def run(self, phases: Iterable[Phase]) -> list[Tally]:
        """Run the phases without a pause between them, and wait for the last requests."""
        tallies, begin = [], self._loop.time()
        async with asyncio.TaskGroup() as requests:
            for phase in phases:
                tallies.append(await self._offer(requests, phase, begin))
                begin += phase.seconds
            self._current = Tally([], [])  # Later successes belong to no phase's throughput.
        return tallies

    async def _offer(self, requests: asyncio.TaskGroup, phase: Phase, begin: float) -> Tally:
        buckets = math.ceil(phase.seconds * BUCKETS_PER_SECOND)
        tally = self._current = Tally([0] * buckets, [0] * buckets)
        backlog_max = math.ceil(phase.per_second * BACKLOG_SECONDS_MAX)
        tick = min(max(TICK_SECONDS, 1 / phase.per_second), 1 / BUCKETS_PER_SECOND)
        scheduled = 0
        while (elapsed := self._loop.time() - begin) < phase.seconds:
            due = int(elapsed * phase.per_second) + 1 - scheduled
            scheduled += due
            bucket = int(elapsed * BUCKETS_PER_SECOND)
            for _ in range(min(due, backlog_max)):
                self._number += 1
                tally.arrivals[bucket] += 1
                requests.create_task(self._request(self._number, tally, bucket))
            await asyncio.sleep(tick)
            tally.lag_seconds = max(tally.lag_seconds, self._loop.time() - begin - elapsed - tick)
        return tally

    async def _request(self, number: int, tally: Tally, bucket: int) -> None:
        for _ in range(self._tries):
            tally.attempts += 1
            deadline = self._loop.time() + self._timeout
            error = await self._attempt(number, self._timeout)
            if error is None and self._loop.time() <= deadline:
                tally.successes[bucket] += 1
                self._current.completed += 1
                return
            kind = error or LATE
            tally.errors[kind] = tally.errors.get(kind, 0) + 1
            if error is None:
                return  # No caller would retry a request that it knows to have succeeded.


async def closed_loop(
    attempt: Attempt, callers: int, seconds: float, timeout: float
) -> tuple[float, Counter[str]]:
    """Return the rate of successes within `timeout`, and the errors, with this many callers.

    The measurement starts once every caller has had a response, and thus has a connection. Each
    caller is timed over whole requests, because responses arrive in large batches, and a count
    over a fixed interval would be off by up to one batch.
    """
    loop, errors = asyncio.get_running_loop(), Counter[str]()
    numbers, starting, end = itertools.count(), callers, math.inf

    async def request() -> bool:
        deadline = loop.time() + timeout
        error = await attempt(next(numbers), PATIENT_SECONDS)
        if error is None and loop.time() <= deadline:
            return True
        errors[error or LATE] += 1
        if error is not None:
            await asyncio.sleep(timeout)  # A stream of rejections would lower the capacity.
        return False

    async def caller() -> float:
        nonlocal starting, end
        await attempt(next(numbers), PATIENT_SECONDS)
        starting -= 1
        end = loop.time() + seconds
        while starting:
            await request()
        began, successes = loop.time(), 0
        while loop.time() < end:
            successes += await request()
        return successes / (loop.time() - began) if successes else 0.0

    return sum(await asyncio.gather(*(caller() for _ in range(callers)))), errors


def recovery_seconds(tally: Tally) -> float | None:
    """Return the time after which 99% of every second's arrivals succeeded, or None if never."""
    recovered = None
    for first in reversed(range(max(1, len(tally.arrivals) - BUCKETS_PER_SECOND + 1))):
        second = slice(first, first + BUCKETS_PER_SECOND)
        arrivals = sum(tally.arrivals[second])
        if not arrivals or sum(tally.successes[second]) < RECOVERED_SHARE * arrivals:
            break
        recovered = first / BUCKETS_PER_SECOND
    return recovered
