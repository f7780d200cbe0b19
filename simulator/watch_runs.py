"""Simulated runs that check watches against the store (K6).

These are the runs of `scenario.py` with additional watchers: of all keys, of a single key, and with
a slow consumer. After convergence, the state built from each watch's events must equal the store,
and no key may ever have gone back to an older version.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from labrpc.sim.loop import run
from shardctrler.client import ControllerClient
from shardkv.common.coordination import Change
from shardkv.common.types import KeyVersion
from shardkv.errors import Closed
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.convergence import ConvergenceChecker
from simulator.observer import InvariantBroken, Observer
from simulator.outcome import Outcome
from simulator.scenario import Scenario, ScenarioConfig
from simulator.workload import Workload

BEGIN_SECONDS: Final = 600.0
REST_SECONDS: Final = 60.0
"""The last change must be delivered within this time after convergence."""
KEY: Final = b"list 0"
SLOW_SECONDS: Final = 1.0
"""The delay between two reads by the slow consumer."""


class Watcher:
    """A client with one watch, and the state that it has built from the events.

    Args:
        key: The key to watch, or None to watch all keys that start with `prefix`.
        pause: The seconds that it takes to process each batch of events.
    """

    def __init__(
        self, clerk: AsyncStore, key: bytes | None, pause: float, *, prefix: bytes = b""
    ) -> None:
        self.key = key
        self.prefix = prefix if key is None else b""
        self.versions: dict[bytes, KeyVersion] = {}
        self.changes = 0
        self._clerk = clerk
        self._pause = pause

    async def run(self) -> None:
        """Consume events until the clerk is closed."""
        try:
            watch = await self._clerk.watch(
                self.prefix, key=self.key, existing=True, timeout=BEGIN_SECONDS
            )
            while True:
                self._apply_events(await watch.next_batch(10))
                await asyncio.sleep(self._pause)
        except Closed:
            return

    def expected(self, stored: Mapping[bytes, KeyVersion]) -> dict[bytes, KeyVersion]:
        """Return the part of the store's contents that this watcher should have seen."""
        key, prefix = self.key, self.prefix
        return {k: v for k, v in stored.items() if key in (None, k) and k.startswith(prefix)}

    def _apply_events(self, changes: Sequence[Change]) -> None:
        for change in changes:
            self.changes += 1
            known = self.versions.pop(change.key, KeyVersion(0))
            if change.value is not None:
                if change.version < known:
                    raise InvariantBroken(
                        "K6", f"{change.key!r} went back from version {known} to {change.version}"
                    )
                self.versions[change.key] = change.version


class WatchWorkload:
    """A set of watching clients. One of them has two watches that share their requests."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._pairs: list[tuple[AsyncStore, ControllerClient]] = []
        self._tasks: list[asyncio.Task[None]] = []
        self.watchers: list[Watcher] = []

    def start(self) -> None:
        for key, pause in ((None, 0.0), (None, SLOW_SECONDS), (KEY, 0.0)):
            self._pairs.append(self._cluster.client())
            self._add_watcher(key, pause)
        self._add_watcher(KEY, 0.0)

    def _add_watcher(self, key: bytes | None, pause: float) -> None:
        """Add a watch on the most recently created client."""
        self.watchers.append(Watcher(self._pairs[-1][0], key, pause))
        self._tasks.append(asyncio.ensure_future(self.watchers[-1].run()))

    async def check(self) -> None:
        """Wait until every watcher has caught up with the store, then close the clients.

        Raises:
            InvariantBroken: A watcher did not catch up or saw an older version (K6).
        """
        clerk = self._pairs[0][0]
        stored = {row.key: row.version async for row in clerk.list(timeout=REST_SECONDS)}
        loop = asyncio.get_running_loop()
        until = loop.time() + REST_SECONDS
        for watcher in self.watchers:
            expected = watcher.expected(stored)
            while watcher.versions != expected:
                self._raise_if_failed()
                if loop.time() > until:
                    watched = watcher.versions
                    differ = {
                        key: (watched.get(key), expected.get(key))
                        for key in sorted({*expected, *watched})
                        if watched.get(key) != expected.get(key)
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

    def _raise_if_failed(self) -> None:
        """Raise any violation that a watcher has found."""
        for task in self._tasks:
            if task.done():
                task.result()


class WatchedScenario(Scenario):
    """A run with watchers."""

    def __init__(
        self, seed: int | str, config: ScenarioConfig, observer: Observer | None = None
    ) -> None:
        super().__init__(seed, config, observer)
        self.watching = WatchWorkload(self._cluster)

    async def _play(self) -> Outcome:
        self.watching.start()
        return await super()._play()

    async def _check_history(self, workload: Workload, checker: ConvergenceChecker) -> None:
        await super()._check_history(workload, checker)
        await self.watching.check()


def play_watched(seed: int | str, config: ScenarioConfig) -> tuple[Outcome, int]:
    """Execute a run, and return its outcome and the number of change events delivered.

    Raises:
        InvariantBroken: K6 or another invariant was violated.
    """
    runs: list[WatchedScenario] = []

    async def main() -> Outcome:
        runs.append(WatchedScenario(seed, config))
        return await runs[0].play()

    outcome = run(main(), seed=seed)
    return outcome, sum(watcher.changes for watcher in runs[0].watching.watchers)
