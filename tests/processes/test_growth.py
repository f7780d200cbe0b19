"""Tests that nodes which join a cluster of real processes take their share of the shards."""

import asyncio
import json
import time
from collections import Counter
from contextlib import AsyncExitStack
from math import inf
from pathlib import Path
from random import Random

import pytest

import shardkv
from shardkv import aio
from simulator.transfers import BankWorkload
from tests.support.cluster_operations import add_node
from tests.support.processes import (
    Cluster,
    Seen,
    StatusPoller,
    leader_in,
    replicas_in,
    run,
    running,
    wait_for,
)

pytestmark = pytest.mark.long

SECONDS_MAX = 120.0
SHARDS = 20
PEAK_MAX = 1.10


def shares(cluster: Cluster) -> dict[int, int]:
    """Return how many shards each group serves."""
    found = json.loads(cluster.cli("status", "--json").out)
    return {
        group["gid"]: len((group["shards"] or {}).get("serving", ()))
        for group in found["groups"]
        if group["gid"]
    }


def wait_for_shares(cluster: Cluster, wanted: dict[int, int]) -> None:
    ends = time.monotonic() + SECONDS_MAX
    while (found := shares(cluster)) != wanted:
        assert time.monotonic() < ends, (found, cluster.cli("ctl", "plan").out)
        time.sleep(1.0)


def test_new_nodes_get_shards_and_a_removed_group_is_not_rejoined(tmp_path: Path) -> None:
    """A group that an operator has removed must not be joined again automatically."""
    with running(tmp_path, shards=16) as cluster, shardkv.connect(cluster.endpoints) as kv:
        for number in range(200):
            kv.put(f"k{number}", str(number))
        wanted = [str(number).encode() for number in range(200)]
        for number in (4, 5, 6):
            add_node(cluster, number)
        planned = b"create group 2 on n4, n5, n6 to give every node its share of the shards"
        wait_for(lambda: planned in cluster.cli("ctl", "plan").out, "healing's next look")
        assert "rebalancing: in" in cluster.cli("status").out.decode()

        wait_for_shares(cluster, {1: 8, 2: 8})

        assert [kv.get(f"k{number}") for number in range(200)] == wanted
        assert cluster.cli("ctl", "leave", "2").status == 0
        wait_for_shares(cluster, {1: 16, 2: 0})
        time.sleep(25.0)  # longer than the delay before the first join
        assert shares(cluster) == {1: 16, 2: 0}
        assert [kv.get(f"k{number}") for number in range(200)] == wanted


def is_even(seen: Seen) -> bool:
    """Whether every shard is served, and no node holds more than `PEAK_MAX` times its share."""
    gids = {replica.gid for status in seen.values() if status for replica in status.replicas}
    held: Counter[str] = Counter()
    for gid in gids - {0}:
        group = dict(replicas_in(seen, gid)).get(leader_in(seen, gid))
        if group is None or group.learners or group.outgoing:
            return False
        if any(shard.phase != "serving" for shard in group.shards):
            return False
        held.update({voter.node: len(group.shards) for voter in group.voters})
    return held.total() == 3 * SHARDS and max(held.values()) <= PEAK_MAX * 3 * SHARDS / len(seen)


@pytest.mark.timeout(600)
def test_transactions_stay_strictly_serializable_while_the_cluster_grows(tmp_path: Path) -> None:
    """A fourth and then a fifth node join, and each time a node is killed during rebalancing."""

    async def transactions(poller: StatusPoller, bank: BankWorkload) -> None:
        """Wait until 30 more operations have succeeded."""
        since = asyncio.get_running_loop().time()
        await poller.until(
            lambda _: sum(since < step.began < step.ended < inf for step in bank.steps) >= 30,
            "more transactions",
            SECONDS_MAX,
        )

    async def grow(cluster: Cluster, bank: BankWorkload, size: int, leader_of: int) -> None:
        """Add a node, and kill the leader of a group as soon as a shard migrates to it."""
        name = (await asyncio.to_thread(add_node, cluster, size)).name

        def has_a_shard(seen: Seen) -> bool:
            status = seen[name]
            return status is not None and any(replica.shards for replica in status.replicas)

        async with cluster.status_poller() as poller:
            await poller.until(has_a_shard, f"a shard on {name}", SECONDS_MAX)
            victim = await poller.leader(leader_of)
            await asyncio.to_thread(cluster.kill, victim)
            await transactions(poller, bank)
            await asyncio.to_thread(cluster.restart, victim)
            await poller.until(is_even, f"even shares on {size} nodes", SECONDS_MAX)
            await transactions(poller, bank)

    async def scenario(cluster: Cluster) -> None:
        async with AsyncExitStack() as stack:
            clerks = [
                await stack.enter_async_context(aio.connect(cluster.endpoints)) for _ in range(4)
            ]
            bank = BankWorkload(clerks, Random(1), accounts=16)
            await bank.open_accounts()
            async with asyncio.TaskGroup() as clients:
                clients.create_task(bank.run())
                await grow(cluster, bank, 4, leader_of=1)
                await grow(cluster, bank, 5, leader_of=0)
                bank.stop()
            await bank.check(clerks[0], timeout=30.0)
            print(f"checked {len(bank.steps)} operations; rejected: {bank.refused}")

    with running(tmp_path, shards=SHARDS) as cluster:
        run(scenario(cluster), seconds=540)
