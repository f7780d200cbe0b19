"""Tests for bank transfers across two groups while leaders are killed and shards migrate.

The clients and the checker come from the simulator (`simulator/transfers.py`). At the end, the
total balance must be unchanged, and the lists must show a single order of all transfers.
"""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

import pytest

from shardkv import aio
from simulator.transfers import BankWorkload
from tests.support.processes import Cluster, run, running
from tests.support.shard_moves import SHARDS, Operator

pytestmark = pytest.mark.long

CLIENTS = 6


async def some(clients: BankWorkload, transactions: int, seconds: float = 30.0) -> None:
    """Wait until this many more transfers have finished, which shows that the cluster serves."""
    goal = len(clients.steps) + transactions
    async with asyncio.timeout(seconds):
        while len(clients.steps) < goal:  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.05)


def test_transfers_keep_their_sum_while_leaders_die_and_shards_move(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, AsyncExitStack() as stack:
            clerks = [
                await stack.enter_async_context(aio.connect(cluster.endpoints))
                for _ in range(CLIENTS)
            ]
            clients = BankWorkload(clerks, Random(1), pause_max=0.05)
            await clients.open_accounts()
            operator = Operator(cluster, poller)
            transferring = asyncio.ensure_future(clients.run())

            for gid in (1, 2):
                await clients
                await operator.kill_leader_of(gid)
                await operator.ctl("move", str(gid), str(gid))
                await operator.ctl("move", str(gid), str(3 - gid))
                await clients
                await operator.settle()

            await clients
            cluster.crash()  # all nodes at once, during transfers
            await asyncio.to_thread(cluster.start, "--nodes", "3")
            await clients
            clients.stop()
            await transferring
            await clients.check(clerks[0], timeout=20.0)
            assert clients.refused.get("NotOneShard", 0) == 0

    with running(tmp_path, groups=2, shards=SHARDS) as cluster:
        run(scenario(cluster), 300)
