"""Runs stored and generated recovery drills."""

import re
from functools import partial
from pathlib import Path

import pytest

from tests.drills.mutations import MUTATIONS, Mutation
from tests.drills.runner import simulate
from tests.drills.scenario import Scenario, generate

PLANS = {path.stem: path for path in sorted(Path(__file__).with_name("plans").glob("*.plan"))}
QUICK_PLANS = {mutation.plan for mutation in MUTATIONS}

long = partial(pytest.param, marks=pytest.mark.long)


@pytest.mark.parametrize("name", [name if name in QUICK_PLANS else long(name) for name in PLANS])
def test_a_stored_drill_ends_with_the_right_data(name: str) -> None:
    result = simulate(Scenario.from_file(PLANS[name]))

    assert result.violation is None, result.report(plan=PLANS[name])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 41))
def test_a_generated_drill_ends_with_the_right_data(seed: int) -> None:
    result = simulate(generate(seed))

    assert result.violation is None, result.report()


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.id)
def test_a_mutation_breaks_the_expected_invariant(
    mutation: Mutation, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutation.breaks(monkeypatch)

    result = simulate(Scenario.from_file(PLANS[mutation.plan]))

    assert result.violation and result.violation.rule == mutation.rule, result.report()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 5))
def test_a_seed_always_gives_the_same_trace(seed: int) -> None:
    def trace() -> list[str]:  # `export` and `import` print their real speed.
        return [re.sub(r" bytes in .*", "", line) for line in simulate(generate(seed)).trace]

    assert trace() == trace()
