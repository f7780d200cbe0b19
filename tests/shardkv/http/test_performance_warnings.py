"""Tests that load shedding and a slow disk appear in every signal, and fail no probe."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from labrpc.sim.compaction import STOP_BYTES
from simulator.node import DATA
from tests.support.http import World, series, with_world


async def signals(world: World) -> SimpleNamespace:
    """Return what the first node reports about itself, after checking that its probes pass."""
    for probe in ("/livez", "/readyz", "/health"):
        assert (await world.http.get(probe)).status == 200
    cluster = json.loads((await world.http.get("/cluster")).body)
    metrics = series((await world.http.get("/metrics")).body)
    return SimpleNamespace(
        warnings=" ".join(json.loads((await world.http.get("/health")).body)["warnings"]),
        findings=[(one["kind"], one["severity"], one["node"]) for one in cluster["findings"]],
        node=cluster["nodes"][0],
        metric=lambda name: metrics[f"shardkv_{name}"][0][1],
    )


def test_load_shedding_is_reported_while_it_lasts(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await asyncio.sleep(2)  # The followers have yet to confirm that they have caught up.
        metrics = world.cluster.nodes["n1"].assembly.service.metrics
        idle = metrics.admission
        metrics.admission = SimpleNamespace(is_shedding=True, queued=40, queue_seconds=0.25)

        seen = await signals(world)
        assert seen.findings == [("shedding_load", "warning", "n1")]
        assert "n1 is shedding load" in seen.warnings and seen.node["shedding"]
        assert (seen.metric("shedding_load"), seen.metric("disk_slow")) == (1, 0)
        assert seen.metric("admission_queued") == 40
        assert seen.metric("admission_delay_seconds") == 0.25

        metrics.admission = idle
        await asyncio.sleep(2)
        seen = await signals(world)
        assert not (seen.findings or seen.node["shedding"] or seen.metric("shedding_load"))

    with_world(tmp_path, scenario, fronts=3)


@pytest.mark.long
def test_a_slow_disk_is_reported_while_it_lasts(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        node = world.cluster.nodes["n1"]
        monitor = asyncio.create_task(node.host.disk_monitor.run(), context=node.context)
        node.drive.sync_seconds = 0.2
        await world.http.put("/kv/k", "v")
        await asyncio.sleep(7)

        seen = await signals(world)
        assert seen.findings == [("disk_slow", "warning", "n1")]
        assert "n1 has a slow disk" in seen.warnings and seen.node["quick"] is False
        assert (seen.metric("shedding_load"), seen.metric("disk_slow")) == (0, 1)

        node.drive.sync_seconds = 0.002
        await asyncio.sleep(12)
        seen = await signals(world)
        assert not (seen.findings or seen.metric("disk_slow"))
        monitor.cancel()

    with_world(tmp_path, scenario, fronts=3)


@pytest.mark.long
def test_pacing_is_reported_with_its_cause_while_it_lasts(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        node = world.cluster.nodes["n1"]
        backlog = node.drive.backlog(DATA)
        backlog.bytes_per_second = 0
        node.context.run(backlog.add, STOP_BYTES * 7 // 8)
        await asyncio.sleep(2)
        seen = await signals(world)
        assert not seen.findings and 0.8 < seen.metric("compaction_debt_ratio") < 0.9

        await node.host.pacer.reserve(1_000_000)
        seen = await signals(world)
        assert seen.findings == [("pacing_writes", "warning", "n1")]
        assert "on n1, level-0 tables" in seen.warnings
        assert seen.metric("pacing_writes") == 1 and seen.metric("pacing_seconds_total") > 1

        backlog.bytes_per_second = STOP_BYTES
        await asyncio.sleep(6)
        seen = await signals(world)
        assert not (seen.findings or seen.metric("pacing_writes"))

    with_world(tmp_path, scenario, fronts=3)
