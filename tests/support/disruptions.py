"""Disrupts a simulated cluster while a workload runs."""

import asyncio
from random import Random

from shardctrler.client import ControllerClient
from simulator.cluster import SimCluster


async def disrupt(cluster: SimCluster, admin: ControllerClient, rng: Random) -> None:
    """Keep moving half of the shards, and kill a leader during each migration."""
    leaving = cluster.gids[1]
    while True:
        for joins in (False, True):
            await (admin.join([cluster.joining(leaving)]) if joins else admin.leave([leaving]))
            await asyncio.sleep(rng.uniform(0, 0.3))
            if node := cluster.leader(rng.choice(cluster.gids)):
                node.crash()
                await asyncio.sleep(1.0)
                await node.start()
            await asyncio.sleep(1.0)
