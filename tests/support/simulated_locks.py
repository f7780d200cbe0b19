"""Runs a lock scenario on a simulated cluster."""

import asyncio
from collections.abc import Awaitable, Callable

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster


def run_scenario(
    scenario: Callable[[SimCluster, list[AsyncStore]], Awaitable[None]], *, seed: int = 1
) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"locks/{seed}"), nodes=3, groups=2)
        await cluster.start()
        pairs = [cluster.client() for _ in range(4)]
        await pairs[0][1].join([cluster.joining(gid) for gid in cluster.gids])
        async with asyncio.timeout(60):  # wait until all nodes report support for these commands
            await pairs[0][0].put("first", "x", ttl=1, timeout=30)
        await scenario(cluster, [clerk for clerk, _ in pairs])
        for clerk, controller in pairs:
            await clerk.close()
            await controller.close()

    run(main(), seed=seed)
