"""Runs in which programs watch keys, and whether they are told the truth (K6).

The runs are those of `scenario.py`, with some watches beside the other clients: of all keys, of
one, by a program that is slow. At rest what each has told equals the store, and no key ever went
back to an older version.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from labrpc.sim.loop import run
from shardctrler.client import ControllerClient
from shardkv.client.clerk import Clerk
from shardkv.coordination import Change
from shardkv.errors import Closed
from shardkv.types import Version
from simulator.cluster import SimCluster
from simulator.convergence import ConvergenceChecker
from simulator.observer import InvariantBroken, Observer
from simulator.outcome import Outcome
from simulator.scenario import Scenario, ScenarioConfig
from simulator.workload import Workload

BEGIN_SECONDS: Final = 600.0
REST_SECONDS: Final = 60.0
"""Within this time after everything is at rest the last change is told."""
KEY: Final = b"list 0"
SLOW_SECONDS: Final = 1.0
"""Between two looks of the program that is slow."""


class Watcher:
    """A program with one watch, and what it believes.

    Args:
        key: The key that it watches; None: all that begin with `prefix`.
        pause: Seconds that it takes for each few changes.
    """

    def __init__(
        self, clerk: Clerk, key: bytes | None, pause: float, *, prefix: bytes = b""
    ) -> None:
        self.key = key
        self.prefix = prefix if key is None else b""
        self.told: dict[bytes, Version] = {}
        self.changes = 0
        self._clerk = clerk
        self._pause = pause

    async def run(self) -> None:
        """Listen until the clerk is closed."""
        try:
            watch = await self._clerk.watch(
                self.prefix, key=self.key, existing=True, timeout=BEGIN_SECONDS
            )
            while changes := await watch.some(10):
                self._hear(changes)
                await asyncio.sleep(self._pause)
        except Closed:
            return

    def expected(self, there: Mapping[bytes, Version]) -> dict[bytes, Version]:
        """What it believes if it has been told what is there."""
        key, prefix = self.key, self.prefix
        return {k: v for k, v in there.items() if key in (None, k) and k.startswith(prefix)}

    def _hear(self, changes: Sequence[Change]) -> None:
        for change in changes:
            self.changes += 1
            known = self.told.pop(change.key, Version(0))
            if change.value is not None:
                if change.version < known:
                    raise InvariantBroken(
                        "K6", f"{change.key!r} went back from version {known} to {change.version}"
                    )
                self.told[change.key] = change.version


class WatchWorkload:
    """Some programs that watch, each a client of its own; one of them watches twice, and asks once
    for both."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._pairs: list[tuple[Clerk, ControllerClient]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self.followers: list[Watcher] = []

    def begin(self) -> None:
        for key, pause in ((None, 0.0), (None, SLOW_SECONDS), (KEY, 0.0)):
            self._pairs.append(self._cluster.client())
            self._follow(key, pause)
        self._follow(KEY, 0.0)

    def _follow(self, key: bytes | None, pause: float) -> None:
        """By the newest client."""
        self.followers.append(Watcher(self._pairs[-1][0], key, pause))
        self._tasks.append(asyncio.ensure_future(self.followers[-1].run()))

    async def judge(self) -> None:
        """At rest: wait until each has told what the store holds. Then they leave.

        Raises:
            InvariantBroken: K6.
        """
        clerk = self._pairs[0][0]
        there = {row.key: row.version async for row in clerk.list(timeout=REST_SECONDS)}
        loop = asyncio.get_running_loop()
        until = loop.time() + REST_SECONDS
        for follower in self.followers:
            expected = follower.expected(there)
            while follower.told != expected:
                self._look()
                if loop.time() > until:
                    told = follower.told
                    differ = {
                        key: (told.get(key), expected.get(key))
                        for key in sorted({*expected, *told})
                        if told.get(key) != expected.get(key)
                    }
                    raise InvariantBroken(
                        "K6",
                        "a watch disagrees with the store, as (watched, stored) versions: "
                        f"{differ}",
                    )
                await asyncio.sleep(0.1)
        for each, controller in self._pairs:
            await each.close()
            await controller.close()
        await asyncio.gather(*self._tasks)

    def _look(self) -> None:
        """Raise what a follower has found."""
        for task in self._tasks:
            if task.done():
                task.result()


class WatchedScenario(Scenario):
    """A run with programs that watch."""

    def __init__(
        self, seed: int | str, config: ScenarioConfig, observer: Observer | None = None
    ) -> None:
        super().__init__(seed, config, observer)
        self.watching = WatchWorkload(self._cluster)

    async def _play(self) -> Outcome:
        self.watching.begin()
        return await super()._play()

    async def _judge(self, workload: Workload, rest: ConvergenceChecker) -> None:
        await super()._judge(workload, rest)
        await self.watching.judge()


def play_watched(seed: int | str, config: ScenarioConfig) -> tuple[Outcome, int]:
    """Play a run to its end; returns how many changes were told, too.

    Raises:
        InvariantBroken: K6, or another one.
    """
    runs: list[WatchedScenario] = []

    async def main() -> Outcome:
        runs.append(WatchedScenario(seed, config))
        return await runs[0].play()

    outcome = run(main(), seed=seed)
    return outcome, sum(follower.changes for follower in runs[0].watching.followers)
