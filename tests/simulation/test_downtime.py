"""Tests that TTLs count downtime and that versions rise, in a simulated cluster."""

import asyncio
from itertools import product

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv import VersionMismatch
from shardkv.group.server.key_expiry import KeyExpirer
from shardkv.group.server.version_raiser import VersionRaiser
from shardkv.group.server.wall_clocks import START_SECONDS, Bounds, WallClocks, agreed_bounds
from simulator.cluster import SimCluster
from simulator.node import EPOCH
from simulator.scenario import RunFailed, ScenarioConfig, play
from tests.support.seeds import some

DOWNTIME = ScenarioConfig(seconds=1.0, faults=("downtime",))
HOUR = 3600.0
YEAR = 365 * 86_400.0


@pytest.mark.parametrize("seed", some(range(1, 25)))
def test_an_outside_observer_sees_no_old_version_and_no_overdue_key(seed):
    outcome, _ = play(seed, DOWNTIME)

    assert outcome.acknowledged


async def own_clock(clocks, **_):
    return Bounds(clocks.wall(), clocks.wall())


@pytest.mark.long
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


def crash(nodes):
    for node in nodes:
        node.crash()


async def restart(nodes, seconds):
    crash(nodes)
    await asyncio.sleep(seconds)
    for node in nodes:
        await node.start()


async def stop(cluster, seconds):
    """Flush first, so that the nodes load their state and do not rebuild it from the log."""
    for node in cluster.nodes.values():
        if node.alive:
            await node.flush()
    await restart(cluster.nodes.values(), seconds)


async def suspend(cluster, seconds):
    """Only the wall clocks count the time for which a machine was suspended."""
    for node in cluster.nodes.values():
        node.wall_error += seconds
    await asyncio.sleep(1)


@pytest.mark.parametrize(("first", "second"), list(product([stop, suspend], repeat=2)))
def test_every_outage_counts_for_a_ttl_but_not_for_a_lock_or_a_lease(first, second):
    """A key of each kind is added before each outage, so the keys have seen one, two or three."""
    ttl = 2000  # The lease's first periodic renewal would come after the test.
    outages = [(first, 100), (second, 40), (first, 60)]

    async def scenario(cluster, clerk):
        expected = {}
        async with clerk.lease(ttl) as lease:
            for turn, (outage, seconds) in enumerate(outages, 1):
                keys = [f"{{shard}}/{kind}/{turn}" for kind in ("plain", "lock", "leased")]
                await clerk.put_many(dict.fromkeys(keys[:2], ""), ttl=ttl)
                await lease.put(keys[2], "")
                expected |= dict.fromkeys(keys, ttl)

                await outage(cluster, seconds)

                for key in expected:
                    if "plain" in key:
                        expected[key] -= seconds
                found = {key: await clerk.remaining(key, timeout=30) for key in expected}
                assert found == pytest.approx(expected, abs=15), f"after outage {turn}"

            # A deadline that is too late shows only here, since no more than the TTL ever remains.
            await asyncio.sleep(3)
            passed = {key: found[key] - await clerk.remaining(key) for key in found}
            assert passed == pytest.approx(dict.fromkeys(found, 3), abs=1)

    in_cluster(scenario)


CLOCK_ERRORS = {"unset": -EPOCH, "slow": -HOUR, "fast": YEAR}


@pytest.mark.parametrize("wrong", [0, 1])
@pytest.mark.parametrize("error", CLOCK_ERRORS.values(), ids=CLOCK_ERRORS)
def test_a_wrong_clock_beside_one_other_repeats_no_version_and_expires_no_key(error, wrong):
    async def scenario(cluster, clerk):
        await clerk.put("code", "", ttl=HOUR)
        await stop(cluster, 1)
        await clerk.put("page", "copied", timeout=30)
        crash(cluster.nodes.values())
        roll_back = cluster.snapshot()
        await stop(cluster, 1)
        lost_version = await clerk.put("page", "lost", timeout=30)
        crash(cluster.nodes.values())
        roll_back()
        *survivors, _ = cluster.nodes.values()
        survivors[wrong].wall_error = error
        await restart(survivors, 10)

        later, controller = cluster.client()
        version = await later.put("page", "new", timeout=30)

        assert version > lost_version, "a version from before the rollback may be issued again"
        assert version <= survivors[1 - wrong].wall() * 1e6, "the version is in the future"
        with pytest.raises(VersionMismatch):
            await later.put("page", "stale", if_version=lost_version)
        assert await later.remaining("code") == pytest.approx(HOUR, abs=30)
        await later.close()
        await controller.close()

    in_cluster(scenario)


def test_a_cluster_counts_from_one_until_it_restarts():
    async def scenario(cluster, clerk):
        assert await clerk.put("a", "") == 1
        await restart(cluster.nodes.values(), 10)

        version = await clerk.put("a", "", if_version=1, timeout=30)

        assert 10 < version / 1e6 - EPOCH < 30
        assert await clerk.put("a", "", if_version=version) == version + 1

    in_cluster(scenario)


def test_a_leader_raises_its_versions_when_it_resumes_from_a_memory_snapshot():
    async def scenario(cluster, clerk):
        await clerk.put("a", "")
        for node in cluster.nodes.values():
            node.wall_error = 600.0

        assert await clerk.put("a", "", if_version=1) > (EPOCH + 600) * 1e6

    in_cluster(scenario)


@pytest.mark.long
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


def test_two_nodes_that_disagree_expire_nothing():
    async def scenario(cluster, clerk):
        await clerk.put("a", "kept", ttl=100)
        lost, wrong, right = cluster.nodes.values()
        lost.crash()
        wrong.wall_error = YEAR
        await restart([wrong, right], 10)

        assert 70 < await clerk.remaining("a", timeout=30) < 90

    in_cluster(scenario)


def test_a_group_with_one_replica_counts_downtime_without_the_other_nodes():
    async def scenario(cluster, clerk):
        await clerk.put("a", "gone", ttl=20)
        leader = cluster.leader(1)
        for node in cluster.nodes.values():
            node.crash()
        await restart([leader], 30)

        assert await clerk.get("a", timeout=START_SECONDS + 5) is None

    in_cluster(scenario, replicas=1)


def test_a_lone_voter_with_a_fast_clock_waits_for_nodes_that_start_later():
    async def scenario(cluster, clerk):
        await clerk.put("a", "kept", ttl=100)
        leader = cluster.leader(1)
        others = [node for node in cluster.nodes.values() if node is not leader]
        leader.wall_error = YEAR

        await asyncio.gather(restart([leader], 1), restart(others, 20))

        assert 70 < await clerk.remaining("a", timeout=30) <= 80

    in_cluster(scenario, replicas=1)


def test_a_fast_clock_beside_one_other_does_not_raise_versions_into_the_future():
    async def scenario(cluster, clerk):
        lost, wrong, right = cluster.nodes.values()
        lost.crash()
        wrong.wall_error = YEAR
        await restart([wrong, right], 10)

        assert 10 < await clerk.put("a", "", timeout=30) / 1e6 - EPOCH < 30

    in_cluster(scenario)


@pytest.mark.long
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
