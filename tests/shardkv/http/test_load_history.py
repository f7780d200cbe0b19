"""Tests for the recent load history that nodes record, and its aggregation."""

import asyncio
from pathlib import Path
from typing import Any

from raft.histogram import BOUNDS_US
from shardkv.http.load_history import STEP_SECONDS, merge_samples
from shardkv.protocol.admin import NodeLoad
from shardkv.protocol.monitoring import LoadSample
from tests.support.http import World, with_world

BUCKETS = len(BOUNDS_US) + 1


def load(reads: int, *, boot: int = 1, bucket: int = 0) -> NodeLoad:
    """Return the load of a node that has served this many reads, all with the same latency."""
    counts = tuple(reads if at == bucket else 0 for at in range(BUCKETS))
    return NodeLoad(boot, reads, 0, 0, counts, (0,) * BUCKETS, 0, 0, 0)


def notes(*loads: tuple[int, NodeLoad]) -> tuple[LoadSample, ...]:
    return tuple(LoadSample(*each) for each in loads)


def rates(*known: tuple[LoadSample, ...]) -> list[tuple[str, float]]:
    return [(one["at"][14:19], one["reads_per_second"]) for one in merge_samples(known, 120)]


def test_rates_are_summed_across_nodes_per_interval() -> None:
    one = notes((2, load(0)), (1, load(50)), (0, load(100)))
    other = notes((1, load(1000)), (0, load(1005)))

    assert rates(one) == [("09:55", 10.0), ("10:00", 10.0)]
    assert rates(one, other) == [("09:55", 10.0), ("10:00", 11.0)]


def test_restarted_node_contributes_nothing_for_that_interval() -> None:
    known = notes((2, load(70)), (1, load(0, boot=2)), (0, load(5, boot=2)))

    assert rates(known) == [("10:00", 1.0)]


def test_interval_without_samples_is_omitted() -> None:
    assert rates(notes((3, load(0)), (1, load(5)), (0, load(10)))) == [("10:00", 1.0)]
    assert rates() == rates(notes((0, load(1)))) == []


def test_latency_percentiles_merge_all_nodes() -> None:
    quick = notes((1, load(0)), (0, load(99)))
    slow = notes((1, load(0, bucket=9)), (0, load(1, bucket=9)))

    (one,) = merge_samples([quick, slow], 1)

    assert one["read_ms"] == {"p50": 0.05, "p99": 0.05}
    assert one["write_ms"] == {"p50": None, "p99": None}
    (alone,) = merge_samples([slow], 1)
    assert alone["read_ms"]["p99"] == BOUNDS_US[9] / 1000


def test_history_is_recorded_without_viewers_and_survives_a_dead_node(tmp_path: Path) -> None:
    """The history covers all nodes even if nobody has viewed it, and the responding nodes if one is
    down."""

    async def scenario(world: World) -> None:
        first, second = world.fronts
        for _ in range(6):
            for number in range(10):
                await second.http.put(f"/kv/{number}", "v")
            await asyncio.sleep(STEP_SECONDS)
        past = await first.http.get("/cluster/past")
        document: dict[str, Any] = past.json()
        writes = [sample["writes_per_second"] for sample in document["samples"]]
        assert document["step_seconds"] == STEP_SECONDS
        assert len(writes) >= 5 and sum(writes) * STEP_SECONDS >= 50, writes
        world.cluster.nodes["n2"].crash()
        assert (await first.http.get("/cluster/past")).status == 200

    with_world(tmp_path, scenario, fronts=2)
