"""Tests that every node's event log tells what the cluster did and why, with no viewer."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId, NodeId
from shardctrler.client import ControllerClient
from shardctrler.types import CONTROLLER, ShardId
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.diagnosis.migration_events import STALLED_SECONDS
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.events import Recorders
from tests.support.healing_cluster import all_known, controller, until, voters

FIRST, SECOND = GroupId(1), GroupId(2)
OLD = ["n1", "n2", "n3"]
APART = {CONTROLLER: OLD, FIRST: OLD, SECOND: ["n4"]}
"""A placement in which group 2 can fail alone, and n4 has no replica of the other groups."""
POLICY = HealPolicy(grace_seconds=10.0, dead_seconds=3.0, led_seconds=1.0, stable_seconds=3.0)
NO_HEALING = HealPolicy(heal=False)
SHARDS, KEYS, VALUE = 12, 120, b"x" * 1000


class World(NamedTuple):
    cluster: SimCluster
    logs: Recorders
    clerk: AsyncStore
    admin: ControllerClient


def run_scenario(
    scenario: Callable[[World], Awaitable[None]],
    placement: dict[GroupId, list[str]],
    policy: HealPolicy,
    nodes: int,
) -> None:
    """Run a scenario on a cluster whose shards and keys are all in group 1."""

    async def main() -> None:
        cluster = SimCluster(
            RngStreams(scenario.__qualname__), nodes=nodes, groups=4, placement=placement,
            nshards=SHARDS, heal=policy,
        )  # fmt: skip
        await cluster.start()
        logs = Recorders(cluster)
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(FIRST)])
        await until(lambda: all_known(cluster), 10, "every node has registered")
        await asyncio.gather(*(clerk.put(f"k{number}", VALUE) for number in range(KEYS)))
        await asyncio.sleep(3)
        await scenario(World(cluster, logs, clerk, admin))
        await logs.close()
        await clerk.close()
        await admin.close()

    run(main(), seed=scenario.__qualname__)


async def restart_controller_leader(world: World) -> str:
    name = controller(world.cluster).name
    await world.logs.kill(name)
    await until(lambda: world.cluster.leader(CONTROLLER), 10, "the controller fails over")
    await world.logs.start(name)
    return name


def count(logs: Recorders, kind: str, pattern: str) -> set[int]:
    """Return how often the logs contain a matching event; one number if they all agree."""
    return {
        sum(bool(re.search(pattern, text)) for text in texts) for texts in logs.texts(kind).values()
    }


@pytest.mark.long
def test_join_decision_and_migration_are_recorded_once_despite_restarts() -> None:
    async def scenario(world: World) -> None:
        logs = world.logs
        await world.admin.set_auto_grow(True)
        await logs.add_node()
        await until(lambda: count(logs, "shard", "migrated") == {1}, 60, "the summary")
        await asyncio.sleep(20)
        before = logs.texts("rebalancing", "shard")
        for _ in range(3):
            await restart_controller_leader(world)
            await asyncio.sleep(8)

        assert count(logs, "node", "^n4 has joined the cluster$") == {1}
        assert count(logs, "node", "has restarted") == {3}
        assert count(logs, "rebalancing", "^rebalancing: create group 2 .* share") == {1}
        assert count(logs, "repair", "") == {0}
        assert logs.texts("shard") == {
            name: [text for text in texts if text.startswith("configuration")]
            for name, texts in before.items()
        }
        (summary,) = [event for event in logs.log("n4") if event["kind"] == "shard"]
        assert re.fullmatch(
            r"configuration 2 migrated 9 shards \(\d+\.\d KiB\) from group 1 to groups 2, 3, 4 "
            r"in \d s",
            summary["text"],
        )
        assert 0.6 < summary["bytes"] / (KEYS * len(VALUE)) < 1.0, "three quarters of the data"

    run_scenario(scenario, {CONTROLLER: OLD, FIRST: OLD}, POLICY, nodes=3)


@pytest.mark.long
def test_node_that_was_down_learns_of_a_repair_and_a_join_with_their_times() -> None:
    async def scenario(world: World) -> None:
        logs = world.logs
        victim = next(name for name in OLD if name != controller(world.cluster).name)
        await logs.kill(victim)
        await logs.add_node()
        await until(lambda: "n4" in voters(world.cluster, FIRST), 60, "the replica is replaced")
        await asyncio.sleep(30)
        await logs.start(victim)
        await asyncio.sleep(10)

        replaced = f"^repair: replace group 1's replica on {victim} with a new one on n4"
        assert count(logs, "repair", replaced) == {1}
        assert count(logs, "node", "n4 has joined") == {1}
        times = {
            event["at"][:19]
            for name in (victim, "n4")
            for event in logs.log(name)
            if re.search(replaced, event["text"])
        }
        assert len(times) == 1

    run_scenario(scenario, {CONTROLLER: OLD, FIRST: OLD}, POLICY, nodes=3)


@pytest.mark.long
def test_node_that_is_removed_and_registers_again_joins_twice() -> None:
    async def scenario(world: World) -> None:
        await world.logs.kill("n4")
        await world.admin.forget_node(NodeId("n4"))
        await asyncio.sleep(3)
        await world.logs.start("n4")
        await asyncio.sleep(8)

        assert [text for text in world.logs.texts("node")["merged"] if "n4" in text] == [
            "n4 has joined the cluster",
            "n4 was removed from the cluster",
            "n4 has joined the cluster",
        ]

    run_scenario(scenario, {CONTROLLER: OLD, FIRST: OLD}, NO_HEALING, nodes=4)


def test_node_records_elections_in_groups_of_which_it_has_no_replica() -> None:
    async def scenario(world: World) -> None:
        old = world.cluster.leader(FIRST)
        assert old is not None
        await world.logs.kill(old.name)
        await asyncio.sleep(8)

        new = world.cluster.leader(FIRST)
        assert new is not None
        elections = [text for text in world.logs.texts("leader")["n4"] if "group 1" in text]
        assert elections[-1].startswith(f"{new.name} leads group 1 in term")

    run_scenario(scenario, APART, NO_HEALING, nodes=4)


@pytest.mark.long
def test_stalled_migration_is_reported_once_and_its_duration_survives_a_failover() -> None:
    async def scenario(world: World) -> None:
        logs = world.logs
        joining = world.cluster.joining(SECOND)
        await logs.kill("n4")
        await world.admin.join([joining])
        await asyncio.sleep(STALLED_SECONDS + 10)
        await restart_controller_leader(world)
        await asyncio.sleep(STALLED_SECONDS + 10)
        await logs.start("n4")
        await asyncio.sleep(20)

        stalled, finished = logs.texts("shard")["merged"]
        assert stalled == (
            "the migration of configuration 2 from group 1 to group 2 is stalled with 6 of 6 "
            "shards left, and none has arrived for 1 min 0 s: group 2 has no leader"
        )
        assert re.fullmatch(
            r"configuration 2 migrated 6 shards \(at least .*\) from group 1 to group 2 "
            r"in 2 min [12]\d s",
            finished,
        )
        assert count(logs, "shard", "migrated") == {1}

    run_scenario(scenario, APART, NO_HEALING, nodes=4)


@pytest.mark.long
def test_configurations_in_quick_succession_get_one_summary_each() -> None:
    async def scenario(world: World) -> None:
        await world.admin.join([world.cluster.joining(SECOND)])
        shard = (await world.admin.newest()).config.shards_of(SECOND)[0]
        await world.admin.move(ShardId(shard), FIRST)
        await asyncio.sleep(15)

        assert [
            re.sub(r" \(.*\)| in .*", "", text) for text in world.logs.texts("shard")["n2"]
        ] == [
            "configuration 2 migrated 6 shards from group 1 to group 2",
            "configuration 3 migrated 1 shard from group 2 to group 1",
        ]

    run_scenario(scenario, APART, NO_HEALING, nodes=4)
