"""Tests for `labs run raft+`, the Raft scenarios in `labs/harness/extra_scenarios.py`."""

import pytest

from labs.harness import extra_scenarios
from labs.harness.extra_scenarios import FaultPlan, run_with_faults
from labs.harness.raft_cluster import RaftCluster
from tests.support.raft_lab import PlayMany, Scenario


def with_faults(plan: FaultPlan) -> Scenario:
    async def scenario(cluster: RaftCluster) -> None:
        await run_with_faults(cluster, plan)

    return scenario


@pytest.mark.slow
def test_late_votes(play_many: PlayMany) -> None:
    """An answer counts in the term in which it was asked for, and in no other."""
    play_many(
        with_faults(FaultPlan(call_faults=extra_scenarios.late_votes, pause=(0.2, 0.9))), runs=12
    )


@pytest.mark.slow
def test_late_appends(play_many: PlayMany) -> None:
    """What a follower said to a leader of an older term says nothing about its log now."""
    play_many(
        with_faults(
            FaultPlan(call_faults=extra_scenarios.late_appends, pause=(0.2, 0.7), leaders=0.9)
        ),
        servers=3,
        runs=12,
    )


@pytest.mark.slow
def test_late_acknowledgement(play_many: PlayMany) -> None:
    """The same, step by step: two of five are no majority, whatever an old answer says."""
    play_many(extra_scenarios.late_acknowledgement, runs=2)


@pytest.mark.release
def test_old_requests(play_many: PlayMany) -> None:
    """A short, old append takes nothing back, and one of an older term is refused."""
    play_many(
        with_faults(FaultPlan(call_faults=extra_scenarios.old_requests, commands=0.1)), runs=8
    )


@pytest.mark.release
def test_requests_twice(play_many: PlayMany) -> None:
    """The same request again changes nothing."""
    play_many(
        with_faults(FaultPlan(call_faults=extra_scenarios.duplicate_requests, commands=0.1)), runs=8
    )


@pytest.mark.release
def test_old_snapshots(play_many: PlayMany) -> None:
    """A snapshot that others have overtaken takes nobody back."""
    plan = FaultPlan(call_faults=extra_scenarios.old_requests, commands=0.2, pause=(0.5, 2.0))
    play_many(with_faults(plan), runs=6, snapshots=True)


@pytest.mark.release
def test_split_votes(play_many: PlayMany) -> None:
    """Seven servers, and a leader that is lost as soon as it is found."""
    play_many(with_faults(FaultPlan(pause=(0.05, 0.4), leaders=0.9)), servers=7, runs=5)


@pytest.mark.slow
def test_crashes_in_elections(play_many: PlayMany) -> None:
    """A vote outlives its giver."""
    play_many(extra_scenarios.crashes_in_elections, servers=3, runs=8)


def test_stale_candidate(play_many: PlayMany) -> None:
    """Who cannot win does not keep others from winning."""
    play_many(extra_scenarios.stale_candidate, runs=4)


@pytest.mark.release
def test_laggards(play_many: PlayMany) -> None:
    """Leaders that are cut off collect entries that must go, and followers miss many."""
    play_many(
        with_faults(FaultPlan(commands=0.15, pause=(0.6, 2.5), leaders=0.9, crash=0.1)), runs=6
    )
