"""Starts a simulated cluster for scenarios in which keys expire."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardkv.store.async_store import AsyncStore
from simulator.ttl_checker import TtlCluster

ONE, TWO = GroupId(1), GroupId(2)


async def start_cluster(
    chance: RngStreams, *, nodes: int = 5
) -> tuple[TtlCluster, ControllerClient]:
    cluster = TtlCluster(chance, nodes=nodes, groups=2, nshards=6)
    await cluster.start()
    _, admin = cluster.client()
    await admin.join([cluster.joining(ONE)])
    await admin.join([cluster.joining(TWO)])
    return cluster, admin


def run_scenario(scenario: Callable[[TtlCluster, AsyncStore], Coroutine[Any, Any, None]]) -> None:
    """Run a scenario with one client. No background load updates the groups' clocks."""

    async def main() -> None:
        cluster, _ = await start_cluster(RngStreams("story"))
        clerk, _ = cluster.client()
        with cluster.checker.watching():
            await scenario(cluster, clerk)
            await asyncio.sleep(40.0)
        cluster.observer.finish()

    run(main(), seed="story")
