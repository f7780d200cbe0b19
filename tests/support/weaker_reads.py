"""A simulated cluster for scenarios with replica reads, sessions and listings."""

import asyncio
from collections.abc import Awaitable, Callable

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode

type Scenario[T] = Callable[[World], Awaitable[T]]


class World:
    """A cluster with a clerk and an administrator; every group owns its share of the shards."""

    def __init__(self, cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        self.cluster, self.clerk, self.admin = cluster, clerk, admin

    def node(self, gid: GroupId, *, leads: bool) -> SimNode:
        """Return the node of the group's leader, or of its first follower."""
        leader = self.cluster.leader(gid)
        assert leader is not None
        names = self.cluster.placement[gid]
        return (
            leader
            if leads
            else next(node for name in names if (node := self.cluster.nodes[name]) is not leader)
        )

    def others(self, gid: GroupId, node: SimNode) -> list[SimNode]:
        nodes = [self.cluster.nodes[name] for name in self.cluster.placement[gid]]
        return [other for other in nodes if other is not node]

    def cut_off(self, node: SimNode) -> None:
        """Partition a node from all other nodes. Clients still reach it."""
        for other in self.cluster.nodes.values():
            if other is not node:
                self.cluster.network.cut(node.address, other.address)
                self.cluster.network.cut(other.address, node.address)

    async def until(self, true: Callable[[], bool]) -> None:
        for _ in range(1000):
            if true():
                return
            await asyncio.sleep(0.02)
        raise AssertionError("it did not come true in time")


def run_scenario[T](test_body: Scenario[T], *, nodes: int = 3, groups: int = 1) -> T:
    async def main() -> T:
        cluster = SimCluster(RngStreams("reads"), nodes=nodes, groups=groups)
        clerk, admin = await cluster.bootstrap()
        await clerk.put(b"warm", b"")
        result = await test_body(World(cluster, clerk, admin))
        cluster.observer.finish()
        return result

    return run(main(), seed="reads")
