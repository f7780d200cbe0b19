"""Runs the workloads in virtual time and counts what they cost.

Every row has its own cluster, so that a change to one operation leaves the other rows alone.
"""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from unittest.mock import patch

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from raft.host.host import CompactionConfig
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.node import SimNode
from tests.costs.ledger import Figures
from tests.costs.workloads import (
    CLUSTER,
    KEYS,
    VALUE,
    Setting,
    Workload,
    every_kind_of_write,
)

HOP_SECONDS = 0.001
FAULTS = {"kill": SimNode.kill, "pause": SimNode.pause, "power loss": SimNode.crash}
TRIALS = 8
"""The number of failovers per row, each with other election timeouts and heartbeat phases."""


def measure() -> dict[str, Figures]:
    """Return the figures of every row. Call this in a new process, whose caches are cold."""

    async def on_the_loop(function, /, *arguments, **options):
        return function(*arguments, **options)

    rows = {}
    with TemporaryDirectory() as directory, patch("asyncio.to_thread", on_the_loop):
        for name, workload in CLUSTER.items():
            rows[_title(name)] = run(_on_cluster(workload, Path(directory)))
    for name, fault in FAULTS.items():
        trials = [run(_outage(fault, trial)) for trial in range(TRIALS)]
        means = {figure: round(fmean(one[figure] for one in trials)) for figure in trials[0]}
        rows[f"outage after a {name}"] = means
    return rows


def _title(name: str) -> str:
    times = CLUSTER[name].times
    return name if times == 1 else f"{name}, {times} times"


async def _start(seed: str) -> tuple[SimCluster, AsyncStore, list[str]]:
    """Return a cluster, a client, and the keys `Setting.key`, `near` and `far`."""
    cluster = SimCluster(
        RngStreams(seed),
        nodes=3,
        groups=2,
        nshards=64,
        faults=Faults(delay_seconds_min=HOP_SECONDS, delay_seconds_max=HOP_SECONDS),
        compaction=CompactionConfig(),
    )
    kv, controller = await cluster.bootstrap()
    config = (await controller.newest()).config
    shards = dict(zip(await kv.shards_of(KEYS), KEYS, strict=True))
    one, two = ([shards[shard] for shard in config.shards_of(gid)] for gid in cluster.gids)
    keys = [one[0], one[1], two[0]]
    for key in keys:
        await kv.put(key, VALUE)
    return cluster, kv, keys


async def _on_cluster(workload: Workload, directory: Path) -> Figures:
    cluster, kv, keys = await _start("costs")

    def connect() -> AsyncStore:
        return cluster.client()[0]

    def counters() -> Figures:
        leaders = [cluster.leader(gid).host.replicas[gid] for gid in cluster.gids]
        return {
            "requests": cluster.network.counts.calls,
            "frames": cluster.network.counts.frames,
            "entries": sum(replica.core.log.last.index for replica in leaders),
            "syncs": sum(node.drive.syncs for node in cluster.nodes.values()),
        }

    clients = [connect() for _ in range(workload.clients)]
    return await _count(workload, Setting(kv, *keys, clients, connect, directory), counters)


async def _count(workload: Workload, on: Setting, counters: Callable[[], Figures]) -> Figures:
    loop = asyncio.get_running_loop()
    for times in (1, workload.times):
        if workload.prepare is not None:
            await workload.prepare(on)
        # Let the preparation's background work end, and start at a fixed phase of the timers.
        await asyncio.sleep(math.ceil(loop.time()) + 0.5 - loop.time())
        before, started = counters(), loop.time()
        for _ in range(times):
            await workload.action(on)
    counts = {name: count - before[name] for name, count in counters().items()}
    return {"ms": round(1000 * (loop.time() - started), 2), **counts}


async def _outage(fault: Callable[[SimNode], None], trial: int) -> Figures:
    """Return the time until a put succeeds, and until every kind of write has."""
    cluster, kv, (key, _, far) = await _start(f"outage {trial}")
    loop, write = asyncio.get_running_loop(), partial(every_kind_of_write, kv, key, far)
    await write()
    await asyncio.sleep(1 + trial / TRIALS * cluster.raft.heartbeat_seconds)
    await kv.put(key, VALUE)  # A group that is in use sends heartbeats.
    started = loop.time()
    fault(cluster.leader(cluster.gids[0]))
    await kv.put(key, VALUE)
    first = loop.time()
    await write()
    return {"ms": 1000 * (first - started), "ms for all writes": 1000 * (loop.time() - started)}
