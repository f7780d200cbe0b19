"""Tests that finished runs are freed, because a campaign executes thousands in one process."""

import gc

import pytest

from simulator.cli import run_seed
from simulator.cluster import SimCluster
from simulator.scenario import ScenarioConfig

pytestmark = pytest.mark.long


def clusters() -> set[SimCluster]:
    return {one for one in gc.get_objects() if type(one) is SimCluster}


def test_finished_runs_are_garbage_collected() -> None:
    """A cluster contains reference cycles, so it must be collected before the next run's event loop
    freezes the existing objects."""
    config = ScenarioConfig(seconds=1.0, topology="T4")
    of_earlier_tests = clusters()

    outcomes = [run_seed(seed, config).outcome for seed in (1, 2)]

    assert all(outcomes)
    assert clusters() == of_earlier_tests
