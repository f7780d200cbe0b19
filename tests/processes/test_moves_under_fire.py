"""Tests for shard migration between two groups on three nodes, under load and process kills."""

import asyncio
from pathlib import Path

import pytest

from shardkv import aio
from tests.support.load import Load
from tests.support.processes import (
    Cluster,
    run,
    running,
)
from tests.support.shard_moves import SHARDS, Operator

pytestmark = pytest.mark.long

BALLAST_ROWS = 120
BALLAST_BYTES = 40_000
"""The size of each filler row, so that a shard migration takes noticeable time."""


def test_shard_migration_survives_leader_and_full_cluster_kills(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await put_ballast(cluster)
            operator = Operator(cluster, poller)

            await load.wait_for_operations(80)
            await operator.ctl("move", "0", "2")
            await operator.ctl("move", "0", "1")
            await operator.settle()

            await operator.ctl("leave", "2")  # its leader dies during the transfer
            await operator.kill_leader_of(2)
            await load.wait_for_operations(80)
            await operator.settle()

            await operator.ctl("join", "2=n1,n2,n3")  # the controller's leader dies too
            await operator.kill_leader_of(0)
            await load.wait_for_operations(80)
            await operator.settle()

            await operator.ctl("leave", "1")  # now all processes die
            cluster.crash()
            await asyncio.to_thread(cluster.start, "--nodes", "3")
            await load.wait_for_operations(80)
            await operator.settle()

            await operator.ctl("join", "1=n1,n2,n3")  # the receiving leader dies
            await operator.kill_leader_of(1)
            await load.wait_for_operations(80)
            await operator.settle()

            await poller.wait_caught_up()
            await load.finish()
            await check_ballast(cluster)

    with running(tmp_path, groups=2, shards=SHARDS) as cluster:
        run(scenario(cluster))


async def put_ballast(cluster: Cluster) -> None:
    async with aio.connect(cluster.endpoints) as clerk:
        await asyncio.gather(
            *[
                clerk.put(f"ballast {n}", b"%d " % n * (BALLAST_BYTES // 4), if_version=0)
                for n in range(BALLAST_ROWS)
            ]
        )


async def check_ballast(cluster: Cluster) -> None:
    async with aio.connect(cluster.endpoints) as clerk:
        for n in range(BALLAST_ROWS):
            row = await clerk.get_row(f"ballast {n}")
            assert row.value == b"%d " % n * (BALLAST_BYTES // 4) and row.version == 1
