"""A simulated cluster for scripted tests of hinted writes."""

import asyncio
from collections.abc import Awaitable, Callable

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.host.host import CompactionConfig
from shardctrler.client import ControllerClient
from shardkv.client.siblings import read_siblings
from shardkv.common.types import KeyVersion
from shardkv.node.hinted_handoff.queue import HintedWriteQueue
from shardkv.protocol.hinted_handoff import HintedWriteResult
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.knobs import Knobs, applied_knobs
from tests.support.older_nodes import run_as_older

KEPT = HintedWriteResult(KeyVersion(0), "n1")
IDLE_SECONDS = 20.0
"""Sessions expire after this long, far sooner than in production."""


class Sides:
    """Three nodes. The client `here` is on n1's side of a partition, and `there` on the other."""

    def __init__(
        self, cluster: SimCluster, there: AsyncStore, here: AsyncStore, controller: ControllerClient
    ) -> None:
        self.controller = controller
        self.cluster, self.here, self.there = cluster, here, there
        self.n1 = cluster.nodes["n1"]

    @property
    def local_queue(self) -> HintedWriteQueue:
        assert self.n1.hint_queue is not None
        return self.n1.hint_queue

    async def partition(self, seconds: float = 3.0) -> None:
        others = [self.cluster.nodes[name].address for name in ("n2", "n3")]
        there, here, *_ = self.cluster.client_addresses
        self.cluster.network.partition([self.n1.address, here], [*others, there])
        await asyncio.sleep(seconds)

    async def heal(self) -> None:
        self.cluster.network.heal()
        await asyncio.sleep(8)
        assert self.local_queue.status().keys == 0

    async def values(self, key: bytes) -> tuple[bytes | None, list[bytes | None]]:
        found = await read_siblings(self.there, key)
        return found.row.value, sorted(copy.value or b"" for copy in found.copies)


def run_scenario(
    scenario: Callable[[Sides], Awaitable[None]],
    keeps: tuple[str, ...] = ("cart/",),
    *,
    groups: int = 1,
    older: str = "",
    compaction: CompactionConfig | None = None,
) -> None:
    """Run a scenario on a new cluster, in which the node `older` reads only command format 4."""

    async def main() -> None:
        cluster = SimCluster(
            RngStreams("kept"),
            nodes=3,
            groups=groups,
            nshards=2,
            keeps=keeps,
            compaction=compaction,
        )
        await cluster.start()
        if older:
            run_as_older(cluster.nodes[older], 4)
        there, admin = await cluster.join_all()
        here, controller = cluster.client()
        await there.put("cart/7", "tea")
        await asyncio.sleep(3)
        await scenario(Sides(cluster, there, here, admin))
        for each in (here, there, controller, admin):
            await each.close()

    with applied_knobs(Knobs(session_idle_seconds=IDLE_SECONDS)):
        run(main())


async def crash_after_delivery(sides: Sides) -> None:
    """Make n1 deliver a put of the absent cart/8 and crash before it gets the response.

    Another client then deletes the key.
    """
    await sides.partition()
    assert await sides.here._internals.write_with_handoff("cart/8", "salt") == KEPT
    sides.cluster.network.heal()
    async with asyncio.timeout(20):
        while b"cart/8" not in sides.cluster.oracle.histories:  # noqa: ASYNC110  (nothing tells)
            await asyncio.sleep(0.0001)
    assert sides.local_queue.status().keys == 1
    sides.n1.crash()
    await sides.there.delete("cart/8")
