"""Tests for `labs run raft+`, the Raft scenarios in `labs/harness/extra_scenarios.py`."""

import pytest

from labs.harness import extra_scenarios
from labs.harness.extra_scenarios import FaultPlan, run_with_faults
from labs.harness.raft_cluster import RaftCluster
from tests.support.raft_lab import RunWithSeeds, Scenario


def with_faults(plan: FaultPlan) -> Scenario:
    async def scenario(cluster: RaftCluster) -> None:
        await run_with_faults(cluster, plan)

    return scenario


@pytest.mark.long
def test_late_votes(run_with_seeds: RunWithSeeds) -> None:
    """A vote counts only in the term in which it was requested."""
    run_with_seeds(
        with_faults(FaultPlan(call_faults=extra_scenarios.late_votes, pause=(0.2, 0.9))), runs=12
    )


@pytest.mark.long
def test_late_appends(run_with_seeds: RunWithSeeds) -> None:
    """A follower's reply from an older term says nothing about its current log."""
    run_with_seeds(
        with_faults(
            FaultPlan(call_faults=extra_scenarios.late_appends, pause=(0.2, 0.7), leaders=0.9)
        ),
        servers=3,
        runs=12,
    )


@pytest.mark.long
def test_late_acknowledgement(run_with_seeds: RunWithSeeds) -> None:
    """The scripted version: a stale reply must not make two of five servers count as a majority."""
    run_with_seeds(extra_scenarios.late_acknowledgement, runs=2)


@pytest.mark.long
def test_old_requests(run_with_seeds: RunWithSeeds) -> None:
    """A short, delayed append must not truncate the log, and one from an older term is rejected."""
    run_with_seeds(
        with_faults(FaultPlan(call_faults=extra_scenarios.old_requests, commands=0.1)), runs=8
    )


@pytest.mark.long
def test_requests_twice(run_with_seeds: RunWithSeeds) -> None:
    """A duplicated request changes nothing."""
    run_with_seeds(
        with_faults(FaultPlan(call_faults=extra_scenarios.duplicate_requests, commands=0.1)), runs=8
    )


@pytest.mark.long
def test_old_snapshots(run_with_seeds: RunWithSeeds) -> None:
    """A delayed, outdated snapshot must not roll a server back."""
    plan = FaultPlan(call_faults=extra_scenarios.old_requests, commands=0.2, pause=(0.5, 2.0))
    run_with_seeds(with_faults(plan), runs=6, snapshots=True)


@pytest.mark.long
def test_split_votes(run_with_seeds: RunWithSeeds) -> None:
    """Seven servers lose each leader as soon as it is elected."""
    run_with_seeds(with_faults(FaultPlan(pause=(0.05, 0.4), leaders=0.9)), servers=7, runs=5)


@pytest.mark.long
def test_crashes_in_elections(run_with_seeds: RunWithSeeds) -> None:
    """A vote survives a crash of the voter."""
    run_with_seeds(extra_scenarios.crashes_in_elections, servers=3, runs=8)


def test_stale_candidate(run_with_seeds: RunWithSeeds) -> None:
    """A candidate that cannot win must not keep others from winning."""
    run_with_seeds(extra_scenarios.stale_candidate, runs=4)


@pytest.mark.long
def test_laggards(run_with_seeds: RunWithSeeds) -> None:
    """Partitioned leaders gather entries that must be truncated, and followers lag far behind."""
    run_with_seeds(
        with_faults(FaultPlan(commands=0.15, pause=(0.6, 2.5), leaders=0.9, crash=0.1)), runs=6
    )
