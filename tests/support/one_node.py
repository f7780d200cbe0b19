"""A simulated cluster on a single node: the real servers and client, in virtual time.

It starts in a few milliseconds, so it suits tests that need several groups but no replication.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import wraps
from itertools import count, islice
from typing import Any

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.common.routing import SlotRouting
from shardkv.group.server.group import GroupServer
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster


def in_virtual_time[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run an async test on the simulator's event loop."""

    @wraps(test)
    def run_test(*args: P.args, **kwargs: P.kwargs) -> None:
        run(test(*args, **kwargs), seed=1)

    return run_test


class OneNode:
    """A running cluster and a client of it."""

    def __init__(self, cluster: SimCluster, kv: AsyncStore, controller: ControllerClient) -> None:
        self.cluster = cluster
        self.kv = kv
        self.controller = controller
        (node,) = cluster.nodes.values()
        assert node.assembly is not None
        self.assembly = node.assembly

    def server(self, gid: int) -> GroupServer:
        return self.assembly.groups[GroupId(gid)].server

    def keys(self, shard: int, number: int) -> list[bytes]:
        """Return the first keys of the form `k<digits>` that belong to a shard."""
        routing = SlotRouting(self.cluster.nshards)
        candidates = (b"k%03d" % at for at in count())
        return list(islice((key for key in candidates if routing(key) == shard), number))

    async def move(self, shard: int, gid: int) -> None:
        """Move a shard to a group, and wait until the migration has finished."""
        number = await self.controller.move(ShardId(shard), GroupId(gid))
        async with asyncio.timeout(30):
            while not self.cluster.is_stable_at(number):  # noqa: ASYNC110 - polling in virtual time
                await asyncio.sleep(0.05)


@asynccontextmanager
async def one_node(*owners: int) -> AsyncIterator[OneNode]:
    """Start a cluster in which shard `n` belongs to group `owners[n]`."""
    cluster = SimCluster(
        RngStreams("one node"), nodes=1, replicas=1, groups=max(owners), nshards=len(owners)
    )
    node = OneNode(cluster, *await cluster.bootstrap())
    try:
        for shard, gid in enumerate(owners):
            await node.move(shard, gid)
        yield node
    finally:
        await node.kv.close()
        await node.controller.close()
