"""Tests for transactions that list ranges while leaders are killed and shards migrate.

The clients and the checker come from the simulator (`simulator/range_workload.py`).
"""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

import pytest

from shardkv import aio
from simulator.range_workload import CLIENTS, RangeWorkload
from tests.support.processes import Cluster, run, running
from tests.support.shard_moves import SHARDS, Operator

pytestmark = pytest.mark.long


async def wait_for_calls(clients: RangeWorkload, calls: int = 100) -> None:
    goal = clients.succeeded.total() + calls
    async with asyncio.timeout(60):
        while clients.succeeded.total() < goal:  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.05)


def test_listings_are_serializable_while_leaders_die_and_shards_move(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, AsyncExitStack() as stack:
            clerks = [
                await stack.enter_async_context(aio.connect(cluster.endpoints))
                for _ in range(CLIENTS)
            ]
            clients = RangeWorkload(clerks, Random(1), pause_max=0.05)
            operator = Operator(cluster, poller)
            calling = asyncio.ensure_future(clients.run())

            for gid in (1, 2):
                await wait_for_calls(clients)
                await operator.kill_leader_of(gid)
                await operator.ctl("move", str(gid), str(gid))
                await operator.ctl("move", str(gid), str(3 - gid))
                await wait_for_calls(clients)
                await operator.settle()

            clients.stop()
            await calling
            await clients.check(clerks[0], timeout=20.0)

    with running(tmp_path, groups=2, shards=SHARDS) as cluster:
        run(scenario(cluster), 300)
