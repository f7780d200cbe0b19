"""Runs some seeds of the workload that mixes all features. A campaign runs many more."""

import pytest

from tests.robustness.campaign import Result, run_seed, shrink, simulate
from tests.robustness.generator import generate
from tests.robustness.steps import BACKUP_OPS, Call, Event, Plan, Stall, StallPoint, Step


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 41))
def test_every_outcome_agrees_with_the_model(seed: int) -> None:
    result = run_seed(seed)

    assert not result.failure, result.report()


@pytest.mark.long
def test_points_and_restores_agree_with_the_model() -> None:
    result = simulate(generate(13, 15, required=("points",)))

    assert not result.failure, result.report()
    assert dict(result.calls).keys() >= {*BACKUP_OPS}


@pytest.mark.long
def test_a_seed_always_gives_the_same_plan() -> None:
    assert generate(5, 50) == generate(5, 50) != generate(6, 50)


def test_shrinking_keeps_only_the_steps_and_actions_that_a_failure_needs() -> None:
    first, second = Event("first"), Call("python", "admin", "get", ("second",))

    def attempt(plan: Plan) -> Result:
        stalls = [step for step in plan.steps if isinstance(step, Stall)]
        steps = [step for step in plan.steps if step not in stalls]
        steps += [step for stall in stalls for step in stall.meanwhile]
        actions = [action for step in steps for _, action in step.actions]
        return Result(plan, "failed" * (first in actions and second in actions))

    noise = generate(1, 20).steps
    concurrent = Step(((0.0, Event("other")), (0.1, second)))
    point = StallPoint("request", 1)
    stall = Stall(second, point, (Step.of(Event("other")), Step.of(first)))
    plan = Plan(1, frozenset(), (*noise, stall, *noise, concurrent))

    shrunk = shrink(attempt(plan), attempt=attempt)

    assert shrunk.plan.steps == (Stall(second, point, (Step.of(first),)), Step(((0.1, second),)))
