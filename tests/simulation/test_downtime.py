"""Tests that TTLs count downtime and that versions rise, in a simulated cluster."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.group.server.key_expiry import KeyExpirer
from shardkv.group.server.version_raiser import VersionRaiser
from shardkv.group.server.wall_clocks import START_SECONDS, Bounds, WallClocks, agreed_bounds
from simulator.cluster import SimCluster
from simulator.node import EPOCH
from simulator.scenario import RunFailed, ScenarioConfig, play
from tests.support.seeds import some

DOWNTIME = ScenarioConfig(seconds=1.0, faults=("downtime",))
YEAR = 365 * 86_400.0


@pytest.mark.slow
@pytest.mark.smoke("1")
@pytest.mark.parametrize("seed", some(range(1, 25)))
def test_an_outside_observer_sees_no_old_version_and_no_overdue_key(seed):
    outcome, _ = play(seed, DOWNTIME)

    assert outcome.acknowledged


async def own_clock(clocks, **_):
    return Bounds(clocks.wall(), clocks.wall())


@pytest.mark.slow
@pytest.mark.patches
@pytest.mark.parametrize(
    ("invariant", "target", "name", "bug"),
    [
        ("C14", VersionRaiser, "is_needed", lambda _: False),
        ("K8", KeyExpirer, "_missed_ms", lambda *_: 0),
        ("K8", KeyExpirer, "is_behind", lambda _: False),
        ("K8", KeyExpirer, "_holds_follower_reads", lambda _: False),
        ("K1|K8|C14", WallClocks, "ask", own_clock),
    ],
    ids=["versions", "downtime", "leader reads", "follower reads", "one clock"],
)
def test_the_observer_finds_each_missing_safeguard(monkeypatch, invariant, target, name, bug):
    monkeypatch.setattr(target, name, bug)

    with pytest.raises(RunFailed, match=invariant):
        for seed in range(1, 40):
            play(seed, DOWNTIME)


@pytest.mark.parametrize(
    ("clocks", "quorum", "bounds"),
    [
        ([5], 1, (5, 5)),
        ([5, 6, 900], 2, (6, 6)),
        ([-900, 5, 6], 2, (5, 5)),
        ([5, 900], 2, (5, 900)),
        ([5, 6, 900, 901], 3, (6, 900)),
    ],
)
def test_a_majority_has_reached_one_bound_and_has_not_passed_the_other(clocks, quorum, bounds):
    assert agreed_bounds([Bounds(each, each) for each in clocks], quorum) == bounds


def in_cluster(scenario, **layout):
    async def main():
        cluster = SimCluster(RngStreams(1), **{"nodes": 3, "groups": 1, "nshards": 2} | layout)
        clerk, controller = await cluster.bootstrap()
        await scenario(cluster, clerk)
        await clerk.close()
        await controller.close()

    run(main())


async def restart(nodes, seconds):
    for node in nodes:
        node.crash()
    await asyncio.sleep(seconds)
    for node in nodes:
        await node.start()


def test_a_cluster_counts_from_one_until_it_restarts():
    async def scenario(cluster, clerk):
        assert await clerk.put("a", "") == 1
        await restart(cluster.nodes.values(), 10)

        version = await clerk.put("a", "", if_version=1, timeout=30)

        assert 10 < version / 1e6 - EPOCH < 30
        assert await clerk.put("a", "", if_version=version) == version + 1

    in_cluster(scenario)


@pytest.mark.slow
def test_a_leader_raises_its_versions_when_it_resumes_from_a_memory_snapshot():
    async def scenario(cluster, clerk):
        await clerk.put("a", "")
        for node in cluster.nodes.values():
            node.wall_error = 600.0

        assert await clerk.put("a", "", if_version=1) > (EPOCH + 600) * 1e6

    in_cluster(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("error", [YEAR, -YEAR / 12, -50 * YEAR])
def test_a_step_of_the_leaders_clock_expires_nothing(replicas, error):
    async def scenario(cluster, clerk):
        await clerk.put("a", "kept", ttl=100)
        leader = cluster.leader(1)
        for leader.wall_error in (error, 0.0):
            await asyncio.sleep(10)
            await clerk.put("b", "", ttl=100)

        assert 78 < await clerk.remaining("a") <= 81

    in_cluster(scenario, replicas=replicas)


@pytest.mark.slow
def test_two_nodes_that_disagree_expire_nothing():
    async def scenario(cluster, clerk):
        await clerk.put("a", "kept", ttl=100)
        lost, wrong, right = cluster.nodes.values()
        lost.crash()
        wrong.wall_error = YEAR
        await restart([wrong, right], 10)

        assert 70 < await clerk.remaining("a", timeout=30) < 90

    in_cluster(scenario)


@pytest.mark.slow
def test_a_group_with_one_replica_counts_downtime_without_the_other_nodes():
    async def scenario(cluster, clerk):
        await clerk.put("a", "gone", ttl=20)
        leader = cluster.leader(1)
        for node in cluster.nodes.values():
            node.crash()
        await restart([leader], 30)

        assert await clerk.get("a", timeout=START_SECONDS + 5) is None

    in_cluster(scenario, replicas=1)


@pytest.mark.slow
def test_a_lone_voter_with_a_fast_clock_waits_for_nodes_that_start_later():
    async def scenario(cluster, clerk):
        await clerk.put("a", "kept", ttl=100)
        leader = cluster.leader(1)
        others = [node for node in cluster.nodes.values() if node is not leader]
        leader.wall_error = YEAR

        await asyncio.gather(restart([leader], 1), restart(others, 20))

        assert 70 < await clerk.remaining("a", timeout=30) <= 80

    in_cluster(scenario, replicas=1)


@pytest.mark.slow
def test_a_fast_clock_beside_one_other_does_not_raise_versions_into_the_future():
    async def scenario(cluster, clerk):
        lost, wrong, right = cluster.nodes.values()
        lost.crash()
        wrong.wall_error = YEAR
        await restart([wrong, right], 10)

        assert 10 < await clerk.put("a", "", timeout=30) / 1e6 - EPOCH < 30

    in_cluster(scenario)


@pytest.mark.slow
def test_no_wall_clock_takes_a_lock_from_its_holder():
    async def scenario(cluster, clerk):
        await clerk.put("{printer}/lock/ada", "", ttl=60)
        await clerk.put("account/lock/ada", "", ttl=60)
        for node in cluster.nodes.values():
            node.wall_error = YEAR
        await asyncio.sleep(50)

        assert await clerk.get("account/lock/ada") is None
        assert 9 < await clerk.remaining("{printer}/lock/ada") < 12
        await asyncio.sleep(13)
        assert await clerk.get("{printer}/lock/ada") is None

    in_cluster(scenario)


@pytest.mark.slow
def test_a_clock_that_was_not_set_at_the_start_expires_nothing_when_it_is():
    async def scenario(cluster, clerk):
        await clerk.put("a", "kept", ttl=100)
        (node,) = cluster.nodes.values()
        node.wall_error = -EPOCH
        await restart([node], 1)
        await clerk.put("b", "kept", ttl=100, timeout=30)
        node.wall_error = 0.0
        await asyncio.sleep(5)

        assert [await clerk.get("a"), await clerk.get("b")] == [b"kept", b"kept"]

    in_cluster(scenario, nodes=1, replicas=1)
