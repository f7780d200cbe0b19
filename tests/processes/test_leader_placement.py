"""Tests that busy groups on the same nodes share messages and fsyncs.

The tests count these operations, because timings are unreliable.
"""

import asyncio
import re
import urllib.request
from pathlib import Path
from typing import NamedTuple

import pytest

from shardkv import aio
from tests.support.processes import Cluster, run, running

pytestmark = pytest.mark.long

CLIENTS = 10
PUTS = 3_000
TIMES_MAX = 1.2


class Cost(NamedTuple):
    """The cost of one put."""

    frames: float  # between nodes
    syncs: float


def counted(cluster: Cluster) -> Cost:
    """Return the counters of all nodes since they started."""
    texts = []
    for node in cluster.nodes.values():
        host, port = node.client.rsplit(":", 1)
        with urllib.request.urlopen(f"http://{host}:{int(port) + 2}/metrics") as answer:
            texts.append(answer.read().decode())

    def total(name: str) -> float:
        value = re.compile(rf"^{name} (\S+)$", re.MULTILINE)
        return sum(float(found) for text in texts for found in value.findall(text))

    syncs = total(r'shardkv_fsync_seconds_count\{database="log"\}')
    return Cost(total("shardkv_raft_frames_sent_total"), syncs)


async def cost_of_puts(cluster: Cluster) -> Cost:
    numbers = iter(range(PUTS))
    async with aio.connect(cluster.endpoints) as clerk:

        async def client() -> None:
            for number in numbers:
                await clerk.put(f"key {number % 500}", "x" * 100)

        await asyncio.gather(*(clerk.put(f"key {number}", "") for number in range(500)))
        before = counted(cluster)
        await asyncio.gather(*(client() for _ in range(CLIENTS)))
        after = counted(cluster)
    return Cost(*[(now - then) / PUTS for now, then in zip(after, before, strict=True)])


def test_four_groups_share_messages_and_fsyncs(tmp_path: Path) -> None:
    with running(tmp_path / "one", groups=1, shards=16) as cluster:
        one = run(cost_of_puts(cluster))
    with running(tmp_path / "four", groups=4, shards=16) as cluster:
        four = run(cost_of_puts(cluster))

    print(f"one group: {one}; four: {four}")
    assert four.frames <= TIMES_MAX * one.frames
    assert four.syncs <= TIMES_MAX * one.syncs
