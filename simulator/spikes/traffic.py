"""Closed-loop clients, which wait for each response, and open-loop clients, which do not."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

from shardkv.store.async_store import AsyncStore
from simulator.spikes.loads import Load

CLOSED_LOOP_TIMEOUT: Final = 10.0


class Completed(NamedTuple):
    """The outcome of a request after all its tries."""

    began: float
    ended: float
    succeeded: bool


class Traffic:
    """Requests of one kind, each from a randomly chosen client.

    Args:
        send: Makes one try with a timeout, and returns whether it succeeded.
        load: Gives the timeout and the number of tries. A failed try is retried immediately.
    """

    def __init__(
        self,
        clerks: Sequence[AsyncStore],
        send: Callable[[AsyncStore, float], Awaitable[bool]],
        load: Load,
        rng: Random,
    ) -> None:
        self.completed: list[Completed] = []
        """The open-loop requests that have ended."""
        self._clerks = clerks
        self._send = send
        self._load = load
        self._rng = rng
        self._now = asyncio.get_running_loop().time

    async def run_closed_loop(self, seconds: float) -> tuple[int, float]:
        """Keep the load's concurrency in flight for `seconds`, and wait for the last responses.

        Returns:
            The successes, and their rate per second. The rate is based on the workers' mean
            duration, so that one slow request at the end does not lower it.
        """
        began = self._now()

        async def work() -> tuple[int, float]:
            successes = 0
            while self._now() < began + seconds:
                successes += await self._send(self._rng.choice(self._clerks), CLOSED_LOOP_TIMEOUT)
            return successes, self._now() - began

        workers = await asyncio.gather(*[work() for _ in range(self._load.concurrency)])
        total = sum(successes for successes, _ in workers)
        return total, total / fmean(duration for _, duration in workers)

    async def offer(self, rate: float, seconds: float, *, after: float = 0.0) -> None:
        """Start requests as a Poisson process with this rate, and wait until all have ended."""
        at = self._now() + after
        until = at + seconds
        requests = []
        while (at := at + self._rng.expovariate(rate)) < until:
            await asyncio.sleep(at - self._now())
            requests.append(asyncio.create_task(self._request()))
        await asyncio.gather(*requests)

    async def burst(self, requests: int) -> None:
        """Start this many requests at once, and wait until all have ended."""
        await asyncio.gather(*[self._request() for _ in range(requests)])

    async def _request(self) -> None:
        began, clerk = self._now(), self._rng.choice(self._clerks)
        succeeded = False
        for _ in range(self._load.tries):
            if succeeded := await self._send(clerk, self._load.timeout):
                break
        self.completed.append(Completed(began, self._now(), succeeded))

    def success_share(self, start: float, end: float) -> float:
        """Return the share of successes among the requests that began in an interval."""
        outcomes = [each.succeeded for each in self.completed if start <= each.began < end]
        return sum(outcomes) / len(outcomes) if outcomes else 1.0

    def goodput(self, start: float, end: float) -> float:
        """Return the successes per second among the requests that ended in an interval."""
        successes = sum(each.succeeded for each in self.completed if start <= each.ended < end)
        return successes / (end - start)
