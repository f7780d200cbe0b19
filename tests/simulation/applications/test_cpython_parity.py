"""Runs small programs with and without `shardkv_sim`, and compares their outcomes."""

from functools import partial

import pytest

from simulator.applications.patches import patched
from simulator.applications.simulation import Simulation
from tests.support.stdlib_programs import PROGRAMS

pytestmark = pytest.mark.long


@pytest.mark.parametrize("place", ["test function", "process"])
def test_programs_behave_as_without_the_fixture(place):
    expected = {name: program() for name, program in PROGRAMS.items()}
    sim, actual = Simulation(), {}

    def test(name):
        program = PROGRAMS[name]
        actual[name] = sim.run(lambda _: program())[0] if place == "process" else program()

    with patched():  # Patching takes much longer than a program, so they share one test.
        for name in PROGRAMS:
            if failure := sim.play(partial(test, name), 1, {}).failure:
                actual[name] = failure

    differences = [
        f"{name}:\n  CPython: {expected[name]!r}\n  fixture: {actual[name]!r}"
        for name in PROGRAMS
        if actual[name] != expected[name]
    ]
    assert not differences, "\n".join(differences)
