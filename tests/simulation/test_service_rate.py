"""Tests for the costs of work on simulated nodes."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import pytest

from labrpc.errors import Refused
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.spikes.service_rate import SLOW_NODE, finite_service_rate

DECODE, RUN, APPLY, READ = SLOW_NODE.decode, SLOW_NODE.run, SLOW_NODE.apply, SLOW_NODE.read


class Seconds(NamedTuple):
    elapsed: float
    leader: float
    follower: float


def measure(work: Callable[[SimCluster, AsyncStore], Awaitable[object]]) -> Seconds:
    """Return the duration of some work, and the CPU time that two nodes spend meanwhile."""

    async def main() -> Seconds:
        loop = asyncio.get_running_loop()
        cluster = SimCluster(RngStreams(1), nodes=3, groups=1, nshards=1)
        clerk, _ = await cluster.bootstrap()
        await clerk.put("k", "v")
        await asyncio.sleep(0.5)
        with finite_service_rate(cluster.nodes):
            began = loop.time()
            await work(cluster, clerk)
            elapsed = loop.time() - began
            await asyncio.sleep(0.15)  # until the followers have applied it
        await clerk.put("k", "free again")
        return Seconds(elapsed, *[loop.limit_cpu(node).busy_seconds for node in ("n1", "n2")])

    return run(main())


def test_an_idle_cluster_uses_under_one_percent_of_its_cpu() -> None:
    assert 0 < measure(lambda *_: asyncio.sleep(5)).leader < 0.05


def test_a_lone_put_pays_for_each_step_once_and_takes_under_10_ms() -> None:
    seconds = measure(lambda _, clerk: clerk.put("k", "v"))

    assert 0 < seconds.leader - (DECODE.per_item + RUN.per_item + APPLY.per_item) < RUN.per_item
    assert 0 < seconds.follower - APPLY.per_item < RUN.per_item
    assert seconds.leader < seconds.elapsed < 0.01


def test_only_the_leader_pays_for_a_read() -> None:
    seconds = measure(lambda _, clerk: clerk.get("k"))

    assert 0 < seconds.leader - (DECODE.per_item + RUN.per_item + READ.per_item) < RUN.per_item
    assert seconds.follower < RUN.per_item


def test_a_large_value_costs_several_small_ones() -> None:
    assert 0.01 < measure(lambda _, clerk: clerk.put("k", bytes(32 * 1024))).leader < 0.02


def test_twenty_rejections_before_decoding_cost_less_than_one_write() -> None:
    async def get_rejected(cluster: SimCluster, clerk: AsyncStore) -> None:
        transport = cluster.network.transport(Address("caller"))
        for _ in range(20):
            with pytest.raises(Refused):
                await transport.call(Address("n1"), "unknown", bytes(300), timeout=1)

    assert 0.0006 < measure(get_rejected).leader < APPLY.per_item
