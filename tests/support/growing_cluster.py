"""Helpers for simulated clusters that scale out under write load."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from itertools import cycle
from math import inf
from random import Random

from labrpc.sim.chance import RngStreams
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.errors import ShardKVError
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.healing_cluster import (
    all_known,
    controller,
    until,
)

OLD, NEW = ("n1", "n2", "n3"), ("n4", "n5", "n6")
FIRST, SECOND = GroupId(1), GroupId(2)
POLICY = HealPolicy(
    grace_seconds=60.0, dead_seconds=3.0, uneven_seconds=3.0, transfer_pause_seconds=1.0,
    led_seconds=1.0, stable_seconds=3.0, colocated_seconds=3.0, sample_seconds=1.0,
)  # fmt: skip


def shares(cluster: SimCluster) -> dict[int, int]:
    """Return each group's shard count in the latest configuration, or {} if there is no leader."""
    node = cluster.leader(CONTROLLER)
    view = node.assembly.feed.view if node is not None and node.assembly is not None else None
    if view is None:
        return {}
    return {int(gid): len(view.config.shards_of(gid)) for gid in view.config.groups}


class Writer:
    """Increments counters, so that a lost or repeated write shows in their totals."""

    def __init__(
        self, clerk: AsyncStore, keys: Sequence[str] = tuple(f"k{at}" for at in range(40))
    ) -> None:
        self._clerk, self._keys = clerk, keys
        self._acknowledged, self._unknown = Counter[str](), Counter[str]()
        self._is_stopped = False
        self._task = asyncio.ensure_future(self._write())

    async def _write(self) -> None:
        for key in cycle(self._keys):
            await asyncio.sleep(0.02)
            if self._is_stopped:
                return
            try:
                await self._clerk.add(key)
                self._acknowledged[key] += 1
            except ShardKVError:
                self._unknown[key] += 1

    async def check(self) -> None:
        self._is_stopped = True
        await self._task
        assert self._acknowledged
        for key, count in self._acknowledged.items():
            assert count <= int(await self._clerk.get(key)) <= count + self._unknown[key], key


async def strike(cluster: SimCluster, rng: Random, times: int, pause: float) -> None:
    """Restart or isolate nodes, often the controller's leader, after random pauses."""
    for _ in range(times):
        await asyncio.sleep(pause * rng.random())
        await until(lambda: cluster.leader(CONTROLLER), 10, "the controller has a leader")
        node = rng.choice([controller(cluster), *cluster.nodes.values()])
        if rng.random() < 0.5:
            node.kill()
            await asyncio.sleep(rng.random())
            await node.start()
        else:
            others = [one.address for one in cluster.nodes.values() if one is not node]
            cluster.network.isolate(node.address, others)
            await asyncio.sleep(2 * rng.random())
            cluster.network.heal()


def shard_peak(cluster: SimCluster) -> float:
    """Return the healer's peak of the shards, or infinity while it has work to do."""
    node = cluster.leader(CONTROLLER)
    report = node.healer.balance_report() if node is not None and node.healer is not None else None
    return report.peaks[0].ratio / 1000 if report and report.peaks and not report.notes else inf


async def begun(
    seed: object, nodes: int = 6, groups: int = 2, shards: int = 12
) -> tuple[SimCluster, AsyncStore, Writer]:
    """Start one group on three nodes, leave the other nodes empty, and start a writing client."""
    placement = {CONTROLLER: list(OLD), FIRST: list(OLD)}
    cluster = SimCluster(
        RngStreams(f"growth/{seed}"),
        nodes=nodes,
        groups=groups,
        nshards=shards,
        placement=placement,
        heal=POLICY,
    )
    cluster.controllers = [node.address for node in cluster.nodes.values()]
    await cluster.start()
    clerk, admin = cluster.client()
    await admin.join([cluster.joining(FIRST)])
    await until(lambda: all_known(cluster), 10, "every node has registered")
    await admin.set_auto_grow(True)
    await admin.close()
    return cluster, clerk, Writer(clerk)
