"""Randomized tests of the Raft core under loss, duplication, reordering, crashes and partitions.

The seed is part of the test ID. Replay it with `pytest tests/raft/test_core_random.py -k "seed7"`.
"""

from dataclasses import fields
from random import Random

import pytest

from raft.core.config import Mode, RaftConfig
from tests.support.raft_sim import ITS_DRIVERS, Cluster, Faults, draw_config

BUSY = {"busy": 0.3, "slow_apply": 0.3}


def test_random_configs_vary_every_limit() -> None:
    """No other test may reach a limit and then run for the rest of that leadership."""
    drawn = [draw_config(Random(seed), Mode.LAB) for seed in range(60)]
    usual = RaftConfig()

    for field in fields(RaftConfig):
        if field.name not in ITS_DRIVERS:
            values = {getattr(config, field.name) for config in drawn}
            assert values != {getattr(usual, field.name)}, f"{field.name} is never drawn"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12), ids=lambda seed: f"seed{seed}")
def test_core_keeps_its_invariants_and_converges(seed: int) -> None:
    """R1 to R7, R10 to R12 and R14 hold at each step; after healing all replicas agree."""
    mode = Mode.LAB if seed % 3 == 2 else Mode.PRODUCTION
    faults = Faults(**BUSY, loss=0.1, repeat=0.1, late=0.05)
    cluster = Cluster(seed, size=3 + 2 * (seed % 2), faults=faults, mode=mode)

    cluster.inject_faults(40.0)
    cluster.converge()

    assert cluster.elections >= 3, "a run without elections proves nothing"
    assert len(cluster.canonical) > 20


@pytest.mark.long
@pytest.mark.parametrize("seed", range(200, 212), ids=lambda seed: f"seed{seed}")
def test_stable_leader_converges_with_small_limits(seed: int) -> None:
    """Without crashes or partitions, a single leader handles almost the whole run."""
    cluster = Cluster(
        seed, size=3, faults=Faults(**BUSY, loss=0.1, repeat=0.1, late=0.1, outages=False)
    )

    cluster.inject_faults(40.0)
    cluster.converge()

    assert len(cluster.canonical) > 20


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 110), ids=lambda seed: f"seed{seed}")
def test_members_change_under_faults(seed: int) -> None:
    """Joint changes with learners complete or roll back, despite crashes and leader changes."""
    faults = Faults(**BUSY, loss=0.05, repeat=0.05, late=0.02, members_change=True)
    cluster = Cluster(seed, size=3, faults=faults, spare=4)

    cluster.inject_faults(40.0)
    cluster.converge()

    assert cluster.committed_memberships >= 3


@pytest.mark.long
def test_random_runs_reach_the_rare_branches() -> None:
    """Check the probes, because a simulator that never reaches the hard states proves nothing."""
    cluster = Cluster(4711, size=5, faults=Faults(**BUSY, loss=0.1, repeat=0.1, late=0.1))

    cluster.inject_faults(60.0)
    cluster.converge()

    assert cluster.snapshots_installed >= 1
    assert cluster.reads_served >= 10
    assert cluster.elections >= 5
