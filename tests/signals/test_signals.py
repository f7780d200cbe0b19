"""Compares the health signals of scripted and generated clusters with their true state."""

from functools import partial

import pytest

from tests.signals.cases import CASES, MORE_CASES
from tests.signals.mutations import MUTATIONS, Mutation
from tests.signals.runner import simulate
from tests.signals.scenario import generate

long = partial(pytest.param, marks=pytest.mark.long)


@pytest.mark.parametrize("name", [*CASES, *map(long, MORE_CASES)])
def test_signals_of_a_scripted_cluster_are_true(name: str) -> None:
    result = simulate((CASES | MORE_CASES)[name])

    assert result.violation is None, result.report()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 40))
def test_signals_of_a_generated_cluster_are_true(seed: int) -> None:
    result = simulate(generate(seed))

    assert result.violation is None, result.report()


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.id)
def test_a_mutation_breaks_the_expected_invariant(
    mutation: Mutation, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutation.breaks(monkeypatch)

    result = simulate(CASES[mutation.case])

    assert result.violation and result.violation.rule == mutation.rule, result.report()


@pytest.mark.long
def test_a_seed_always_gives_the_same_trace() -> None:
    assert simulate(generate(1)).trace == simulate(generate(1)).trace
