"""Overload test: a healed cluster must regain its throughput after a load spike (L10).

CPU time is free in a random run, so the bottlenecks here are slow disks and links with little
capacity beyond the normal clients and the heartbeats. The number of clients then grows by a factor
of `LOAD_FACTOR`, and each client times out and retries before a slow disk can respond. This can
keep a store down long after the spike, because it works on abandoned requests while their retries
add more (Bronson et al., *Metastable failures*, HotOS 2021). After the spike, the normal clients
must regain their earlier goodput.

This test ends a random run, with its topology and settings. `spikes/` overloads the CPU instead.
"""

import asyncio
from random import Random
from typing import Final

from labrpc.sim.disk import SYNC_SECONDS
from labrpc.sim.network import HEALTHY
from raft.core.config import RaftConfig
from simulator.cluster import SimCluster
from simulator.history import History, Kind
from simulator.observer import InvariantBroken
from simulator.workload import Workload, WorkloadConfig

LOAD_FACTOR: Final = 5
CLIENTS: Final = 6
PAUSE_SECONDS: Final = 0.1
BUSY_SECONDS: Final = 5.0
SYNC_E: Final = 0.1
"""The duration of an fsync, in multiples of E."""
SPIKE_TIMEOUT_E: Final = 0.2
WINDOW_SECONDS: Final = 3.0
RECOVERY_SECONDS: Final = 30.0
BASELINE_WINDOWS: Final = 6
"""The baseline is the lowest of these windows. The lowest of three can be 25% above the mean."""
BASELINE_MIN: Final = CLIENTS
"""The minimum responses per window for a meaningful baseline.

The slow disks allow several times as many.
"""
GOODPUT: Final = 0.9
BYTES_PER_SECOND: Final = 25_000
HEARTBEAT_BYTES: Final = 4_000
"""The bytes per link and heartbeat interval reserved for all groups' heartbeats and replies."""
KEYS: Final = 12


class Overload:
    """One overload test. Responses are checked as they arrive (C2 to C5).

    Args:
        first_client: The number of the first client in the history.
        election_seconds: E, the largest election timeout.
    """

    def __init__(
        self,
        cluster: SimCluster,
        history: History,
        rng: Random,
        *,
        first_client: int,
        election_seconds: float,
    ) -> None:
        self._cluster, self._rng, self._election_max = cluster, rng, election_seconds
        self._clients = [cluster.client() for _ in range(LOAD_FACTOR * CLIENTS)]
        self._workload = Workload(
            [clerk for clerk, _ in self._clients], rng, WorkloadConfig(), history, cluster.oracle,
            first_client=first_client,
        )  # fmt: skip
        self._loop = asyncio.get_running_loop()
        self._written = 0

    async def run(self, raft: RaftConfig) -> None:
        """Measure the baseline, overload the cluster, and wait for it to recover.

        Raises:
            InvariantBroken: The goodput did not recover in time (L10).
        """
        network = self._cluster.network
        rate = int(BYTES_PER_SECOND + HEARTBEAT_BYTES / raft.heartbeat_seconds)
        network.set_faults(HEALTHY.with_(bytes_per_second=rate, queue_bytes_max=rate))
        drives = [node.drive for node in self._cluster.nodes.values()]
        for drive in drives:
            drive.sync_seconds = SYNC_E * self._election_max
        await self._measure_goodput(WINDOW_SECONDS)  # warm up: open sessions and find the leaders
        windows = [await self._measure_goodput(WINDOW_SECONDS) for _ in range(BASELINE_WINDOWS)]
        baseline = min(windows)
        if baseline < BASELINE_MIN:
            raise InvariantBroken(
                "L10",
                f"{baseline} responses to {CLIENTS} clients in {WINDOW_SECONDS:g} s is too few "
                "for a baseline, measured on slow links and disks before the overload",
            )
        await self._run_spike(BUSY_SECONDS)
        ended = self._loop.time()
        after = 0
        while after < GOODPUT * baseline:
            if self._loop.time() > ended + RECOVERY_SECONDS:
                raise InvariantBroken(
                    "L10",
                    f"{baseline} responses per {WINDOW_SECONDS:g} s before the {LOAD_FACTOR}x "
                    f"overload, but only {after} at {self._loop.time() - ended:.0f} s after it "
                    "ended",
                )
            after = await self._measure_goodput(WINDOW_SECONDS)
        network.set_faults(HEALTHY)
        for drive in drives:
            drive.sync_seconds = SYNC_SECONDS
        self._cluster.observer.probe("overload borne")
        for clerk, controller in self._clients:
            await clerk.close()
            await controller.close()

    async def _measure_goodput(self, seconds: float) -> int:
        """Return how many requests of the normal clients succeed within `seconds`."""
        until = self._loop.time() + seconds
        running = [self._run_client(client, until, 3.0) for client in range(CLIENTS)]
        return sum(await asyncio.gather(*running))

    async def _run_spike(self, seconds: float) -> None:
        until, timeout = self._loop.time() + seconds, SPIKE_TIMEOUT_E * self._election_max
        clients = range(len(self._clients))
        await asyncio.gather(*[self._run_client(client, until, timeout) for client in clients])

    async def _run_client(self, client: int, until: float, timeout: float) -> int:
        answered, turn = 0, client
        while self._loop.time() < until:
            key = b"busy %d" % self._rng.randrange(KEYS)
            # Alternate reads and writes. Reads are fast, so windows with different mixes would not
            # be comparable.
            kind = Kind.PUT if turn % 2 else Kind.GET
            turn += 1
            self._written += 1
            value = b"%d of the busy" % self._written if kind is Kind.PUT else None
            operation = await self._workload.execute(client, kind, key, value, timeout)
            answered += operation.happened is True and self._loop.time() <= until
            await asyncio.sleep(PAUSE_SECONDS)
        return answered
