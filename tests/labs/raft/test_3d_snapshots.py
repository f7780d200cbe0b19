"""Ports of the official tests for the Raft lab, part 3D (log compaction)."""

import pytest

from labs.harness.edition import Edition
from labs.harness.raft_cluster import LOG_BYTES_MAX, SNAPSHOT_INTERVAL, RaftCluster
from tests.support.raft_lab import RunScenario

ITERATIONS = 30


def random_command(cluster: RaftCluster) -> int:
    return cluster.rng.getrandbits(63)


def some(cluster: RaftCluster) -> int:
    """Return a random number of commands that sometimes triggers a snapshot."""
    return SNAPSHOT_INTERVAL // 2 + cluster.rng.randrange(SNAPSHOT_INTERVAL)


def snapshots_of_a_lagging_server(
    run_scenario: RunScenario, *, reliable: bool, disconnect: bool = False, crash: bool = False
) -> None:
    """The official `snapcommon`: a server misses entries that the others then compact."""

    async def scenario(cluster: RaftCluster) -> None:
        await cluster.one(random_command(cluster), 3, retry=True)
        leader1 = await cluster.check_one_leader()
        for iteration in range(ITERATIONS):
            victim, sender = (leader1 + 1) % 3, leader1
            if iteration % 3 == 1:
                victim, sender = leader1, (leader1 + 1) % 3
            if disconnect:
                cluster.disconnect(victim)
                await cluster.one(random_command(cluster), 2, retry=True)
            if crash:
                cluster.crash(victim)
                await cluster.one(random_command(cluster), 2, retry=True)
            for _ in range(some(cluster)):
                cluster.server(sender).start(random_command(cluster))
            expected = 3 if not disconnect and not crash else 2
            await cluster.one(random_command(cluster), expected, retry=True)

            assert cluster.log_size() < LOG_BYTES_MAX, "the log is too large"

            if disconnect:
                cluster.connect(victim)
                await cluster.one(random_command(cluster), 3, retry=True)
                leader1 = await cluster.check_one_leader()
            if crash:
                await cluster.start(victim)
                cluster.connect(victim)
                await cluster.one(random_command(cluster), 3, retry=True)
                leader1 = await cluster.check_one_leader()

    run_scenario(scenario, servers=3, reliable=reliable, snapshots=True)


@pytest.mark.long
def test_snapshot_basic_3d(run_scenario: RunScenario) -> None:
    snapshots_of_a_lagging_server(run_scenario, reliable=True)


@pytest.mark.long
def test_snapshot_install_3d(run_scenario: RunScenario) -> None:
    snapshots_of_a_lagging_server(run_scenario, reliable=True, disconnect=True)


@pytest.mark.long
def test_snapshot_install_unreliable_3d(run_scenario: RunScenario) -> None:
    snapshots_of_a_lagging_server(run_scenario, reliable=False, disconnect=True)


@pytest.mark.long
def test_snapshot_install_crash_3d(run_scenario: RunScenario) -> None:
    snapshots_of_a_lagging_server(run_scenario, reliable=True, crash=True)


@pytest.mark.long
def test_snapshot_install_un_crash_3d(run_scenario: RunScenario) -> None:
    snapshots_of_a_lagging_server(run_scenario, reliable=False, crash=True)


@pytest.mark.long
def test_snapshot_all_crash_3d(run_scenario: RunScenario, edition: Edition) -> None:
    """All servers crash and restart, from a snapshot and the tail of the log."""

    async def scenario(cluster: RaftCluster) -> None:
        await cluster.one(random_command(cluster), 3, retry=True)
        for _ in range(5):
            for _ in range(some(cluster)):
                await cluster.one(random_command(cluster), 3, retry=True)
            before = await cluster.one(random_command(cluster), 3, retry=True)
            await cluster.restart_all()
            after = await cluster.one(random_command(cluster), 3, retry=True)
            assert after >= before + 1

    run_scenario(scenario, servers=3, reliable=edition is Edition.E2024, snapshots=True)


def test_snapshot_init_3d(run_scenario: RunScenario, edition: Edition) -> None:
    """The state that is saved after a restart still includes the snapshot."""

    async def scenario(cluster: RaftCluster) -> None:
        await cluster.one(random_command(cluster), 3, retry=True)
        for _ in range(SNAPSHOT_INTERVAL + 1):
            await cluster.one(random_command(cluster), 3, retry=True)
        await cluster.restart_all()
        await cluster.one(random_command(cluster), 3, retry=True)
        await cluster.restart_all()
        await cluster.one(random_command(cluster), 3, retry=True)

    run_scenario(scenario, servers=3, reliable=edition is Edition.E2024, snapshots=True)
