"""Runs Flask, Django and FastAPI services with a module-level client under `shardkv_sim`."""

from functools import partial

import pytest

from simulator.applications.patches import patched
from simulator.applications.simulation import Simulation
from tests.support.app_examples import first_failure
from tests.support.web_services import SERVICES, check_service

pytestmark = [pytest.mark.long, pytest.mark.parametrize("name", SERVICES)]


def test_a_correct_service_passes_and_a_seed_repeats(name):
    sim = Simulation()

    with patched():
        test = partial(check_service, name, True, sim)
        runs = [sim.play(test, seed, None) for seed in [*range(8), *range(8)]]

    assert [run.failure for run in runs] == [None] * 16
    traces = [run.trace.lines(1000) for run in runs]
    assert traces[:8] == traces[8:]
    assert sim.has_injected_faults


def test_a_lost_update_is_found(name):
    assert "an update was lost" in str(first_failure(partial(check_service, name, False)).failure)
