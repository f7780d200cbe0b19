"""Runs with read leases (`--also read-leases`).

Each node has a lease clock that is as fast or as slow as the leases allow, or somewhere in between.
At each start, a node gets a new clock offset and may have the setting on or off.

The clients alone read too rarely to hold a lease through most faults, so `LeaseReaders` also reads
from every leader directly. `RaftInvariants` checks R19, and the readers check R14.
"""

import asyncio
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop
from raft.core.leases import DRIFT_MAX, LEASE_SECONDS, LeaseOptions
from simulator.cluster import SimCluster
from simulator.node import SimNode
from simulator.weaker_reads import watch_barrier

READ_LEASES: Final = "read-leases"
ENABLED_RATE: Final = 0.85
"""Probability that a process starts with read leases enabled."""


def draw_lease_options(chance: RngStreams, node: str, start: int) -> LeaseOptions:
    """Return the setting and the lease clock for one start of a node."""
    loop, rng = asyncio.get_running_loop(), chance.rng(f"leases/{node}/{start}")
    assert isinstance(loop, VirtualLoop)
    rate = 1 + DRIFT_MAX * rng.choice((-1, 1, rng.uniform(-1, 1)))
    offset = rng.uniform(0, 1000)
    return LeaseOptions(rng.random() < ENABLED_RATE, lambda: offset + rate * loop.true_time())


class LeaseReaders:
    """Reads from the leaders of all data groups, often enough that most leases are renewed."""

    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self._cluster, self._rng = cluster, rng
        self._pending: dict[str, None] = {}  # nodes with a read that has not run, as in a pause

    async def run(self, seconds: float) -> None:
        """Read for this long. A paused node serves its read as soon as it resumes."""
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        while loop.time() < end:
            await asyncio.sleep(self._rng.uniform(0, LEASE_SECONDS))
            for name, node in self._cluster.nodes.items():
                if name not in self._pending:
                    self._pending[name] = None
                    loop.call_soon(self._read, node, context=node.context)

    def _read(self, node: SimNode) -> None:
        del self._pending[node.name]
        if node.host is None:
            return
        for gid, replica in node.host.replicas.items():
            if gid == self._cluster.controller or not replica.is_leader:
                continue
            watcher, before = self._cluster.watchers[gid], replica.leased_reads
            barrier = replica.leased_read_barrier()
            if replica.leased_reads == before:
                continue  # an ordinary barrier, which the host watches
            watcher.observer.probe("read confirmed by a lease")
            if barrier is not None:
                watch_barrier(watcher, node.name, replica, barrier)
            elif replica.applied < watcher.max_applied:
                watcher.observer.fail(
                    "R14",
                    f"group {gid}: {node.name} served a read under a lease at index "
                    f"{replica.applied}, but index {watcher.max_applied} had been applied",
                )
