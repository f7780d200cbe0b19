"""Tests for killing a leader at each step of a shard migration.

A shard moves back and forth between two groups on three nodes under load. After each step, the
leader that performed it is killed with kill -9.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import crashing_node
from tests.support.load import Load
from tests.support.processes import Cluster, Seen, StatusPoller, run, running, wait_for
from tests.support.shard_moves import is_settled

pytestmark = pytest.mark.long

SHARDS = 8
STEPS = [
    ("configure", "source"),
    ("configure", "target"),
    ("chunk", "target"),
    ("freeze", "source"),
    ("install", "target"),
    ("drop", "source"),
]
"""Each migration step, and the side whose leader performs it."""


async def moves(cluster: Cluster, poller: StatusPoller, load: Load, dooms: Path) -> None:
    """Run one migration per step, and kill a leader in each."""
    owner, number = 1 + (1 in dict(await owners(poller, 2))), 1
    for step, where in STEPS:
        await load.wait_for_operations(40)
        source, owner = owner, 3 - owner
        doom = dooms / f"{step}-{source if where == 'source' else owner}"
        doom.touch()
        number += 1
        moved = await asyncio.to_thread(
            cluster.cli, "ctl", "move", "1", str(owner), "--timeout", "20"
        )
        assert moved.status == 0, moved
        await asyncio.to_thread(until_struck, cluster, doom)
        await load.wait_for_operations(20)
        for name in [name for name in cluster.nodes if not cluster.runs(name)]:
            crashing_node.start(cluster, name, dooms)
        await poller.until(settled_in(number), f"{step} survived", 40)
    await load.finish()


def settled_in(number: int) -> Callable[[Seen], bool]:
    return lambda seen: is_settled(seen, number)


def test_either_leader_is_killed_at_each_step_of_a_migration(tmp_path: Path) -> None:
    """M1, M2 on real processes: no write is lost or duplicated, and every migration completes."""
    dooms = tmp_path / "dooms"
    dooms.mkdir()

    async def scenario(cluster: Cluster) -> None:
        for name in cluster.nodes:
            await asyncio.to_thread(cluster.kill, name)
            await asyncio.to_thread(cluster.exit_report, name)
            crashing_node.start(cluster, name, dooms)
        async with cluster.status_poller() as poller:
            await poller.wait_caught_up()
            async with Load(cluster.endpoints) as load:
                await moves(cluster, poller, load, dooms)
            await poller.wait_caught_up()

    with running(tmp_path, groups=2, shards=SHARDS) as cluster:
        run(scenario(cluster), seconds=170)


async def owners(poller: StatusPoller, gid: int) -> list[tuple[int, str]]:
    """Return a group's shards and their phases, according to its leader."""
    await poller.leader(gid)

    def found(seen: Seen) -> list[tuple[int, str]]:
        return [
            (shard.shard, shard.phase)
            for status in seen.values()
            if status is not None
            for replica in status.replicas
            if replica.gid == gid and replica.leads
            for shard in replica.shards
        ]

    return await poller.until(found, f"the shards of group {gid}")


def until_struck(cluster: Cluster, doom: Path) -> None:
    """Wait until a leader has performed the step and its node has died."""
    wait_for(
        lambda: not doom.exists() and not all(cluster.runs(name) for name in cluster.nodes),
        f"{doom.name} taken",
    )
