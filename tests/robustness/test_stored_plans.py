"""Replays the shrunk plans in `plans/`, and checks that each one still detects its bug."""

import shlex
from pathlib import Path

import pytest

from tests.robustness.__main__ import main
from tests.robustness.bugs import BUGS, PLANS, injected, plan_path
from tests.robustness.campaign import simulate
from tests.robustness.generator import FEATURES, generate
from tests.robustness.steps import Plan


@pytest.mark.long_except(
    "an export gives a replaced collection the TTL of the listed one",
    "a prefix restore overwrites a value",
)
@pytest.mark.parametrize("name", BUGS)
def test_a_stored_plan_agrees_with_the_model(name: str) -> None:
    result = simulate(Plan.load(plan_path(name)))

    assert not result.failure, result.report(f"--plan {plan_path(name)}")


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_a_stored_plan_still_detects_its_bug(name: str) -> None:
    with injected(name):
        result = simulate(Plan.load(plan_path(name)))

    arguments = shlex.join(["--bug", name, "--save", str(plan_path(name))])
    assert result.failure, f"the plan is stale; replace it: python -m tests.robustness {arguments}"
    is_crash = "Traceback" in result.failure and "InvariantBroken" not in result.failure
    assert not is_crash, f"the injected code crashes; update it in bugs.py:\n{result.failure}"


def test_every_stored_plan_belongs_to_one_bug() -> None:
    assert sorted(PLANS.iterdir()) == sorted(map(plan_path, BUGS))


def test_a_saved_plan_loads_unchanged(tmp_path: Path) -> None:
    plan = generate(1, 20, required=FEATURES)

    plan.save(tmp_path / "saved.plan")

    assert Plan.load(tmp_path / "saved.plan") == plan


@pytest.mark.long
def test_the_command_saves_a_failure_and_prints_how_to_replay_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "found.plan"

    assert main(["--bug", "a dry run in the body is ignored", "--save", str(path)]) == 1

    printed = capsys.readouterr().out.partition("replay: python -m tests.robustness")[2]
    assert len(Plan.load(path).steps) == 1
    assert main(shlex.split(printed.splitlines()[0])) == 1
    assert main(["--plan", str(path)]) == 0
