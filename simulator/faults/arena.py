"""The context that all fault injectors share: the cluster, the RNG and common helpers."""

import asyncio
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

from shardctrler.types import CONTROLLER
from simulator.cluster import SimCluster, SimNode

Injector = Callable[[], Coroutine[Any, Any, None]]
"""A fault injector, which injects a fault, waits, and reverts it.

If it is canceled, `heal` reverts the fault instead.
"""


class FaultContext:
    """State and helpers shared by all fault types.

    Args:
        election_seconds: E, the largest election timeout of the run.
        acknowledged: Returns the number of writes acknowledged so far.
    """

    def __init__(
        self,
        cluster: SimCluster,
        rng: Random,
        *,
        election_seconds: float,
        acknowledged: Callable[[], int],
    ) -> None:
        self.cluster, self.rng = cluster, rng
        self.election_seconds = election_seconds
        self.acknowledged = acknowledged
        self.crashes = 0

    def probe(self, name: str) -> None:
        self.cluster.observer.probe(name)

    # Choosing targets

    def nodes(self) -> list[SimNode]:
        """Return the nodes that are not permanently out of service."""
        return [node for node in self.cluster.nodes.values() if not node.condemned]

    def pick_victim(self) -> SimNode:
        """Pick a node, favoring leaders because most faults matter most there."""
        rng, cluster = self.rng, self.cluster
        if rng.random() < 0.5:
            leader = cluster.leader(rng.choice(list(cluster.placement)))
            if leader is not None:
                return leader
        return rng.choice(self.nodes())

    def pick_victims(self) -> list[SimNode]:
        """Pick one or two nodes."""
        chosen = [self.pick_victim()]
        if self.rng.random() < 0.3:
            chosen.append(self.pick_victim())
        return list(dict.fromkeys(chosen))

    def controllers(self) -> list[SimNode]:
        """Return the nodes that host a replica of the controller."""
        return [
            node
            for node in self.nodes()
            if node.host is not None and CONTROLLER in node.host.replicas
        ]

    def leads_any_group(self, node: SimNode) -> bool:
        return node.host is not None and any(r.is_leader for r in node.host.replicas.values())

    # Durations, crashes and restarts

    def pick_duration(self) -> float:
        return self.rng.uniform(0.1, 2.5)

    def stop_node(self, node: SimNode, how: Callable[[SimNode], None] = SimNode.crash) -> None:
        self.crashes += node.alive
        if node.alive and self.cluster.oracle.count_unserved():
            self.probe("freeze crossed by restart")
        how(node)

    async def stop_and_restart(self, nodes: list[SimNode], how: Callable[[SimNode], None]) -> None:
        """Stop nodes and restart them after a random delay."""
        for node in nodes:
            self.stop_node(node, how)
        await asyncio.sleep(self.pick_duration())
        await self.start_nodes(nodes)

    async def start_nodes(self, nodes: list[SimNode]) -> None:
        for node in nodes:
            if not node.alive and not node.condemned:
                await node.start()

    async def flush(self, nodes: list[SimNode]) -> None:
        """Make nodes flush their state and compact their logs, as they do periodically."""
        flushing = [node.flush() for node in nodes if node.running and not node.paused]
        # Shielded, so that healing does not wait for a node that is paused during its flush.
        for end in await asyncio.shield(asyncio.gather(*flushing, return_exceptions=True)):
            if isinstance(end, Exception):
                raise end

    def crash_soon(self, node: SimNode, seconds: float = 0.0) -> None:
        """Schedule a power failure, so that it does not happen in the middle of a callback."""
        asyncio.get_running_loop().call_later(seconds, self.stop_node, node)
