"""Runs seeds in the simulator, and shrinks the plans that fail."""

import traceback
from collections.abc import Callable
from itertools import combinations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from labrpc.sim.loop import run
from tests.robustness.checker import Checker, Violation
from tests.robustness.generator import FEATURES, generate
from tests.robustness.runner import Pair, Runner
from tests.robustness.simulated import SimulatedDeployment, small_thresholds
from tests.robustness.steps import Plan, Step

LENGTH: Final = 100
ALL_PAIRS: Final = frozenset(combinations(sorted(FEATURES), 2))


class Result(NamedTuple):
    """The result of a run.

    Attributes:
        plan: The plan, without the steps after a failure.
        failure: What went wrong, or "" if the run passed.
        pairs: The features that met on one key.
    """

    plan: Plan
    failure: str
    pairs: set[Pair]

    def report(self) -> str:
        steps = "".join(f"  {step}\n" for step in self.plan.steps)
        return (
            f"seed {self.plan.seed} fails with {', '.join(sorted(self.plan.features))}:\n{steps}"
            f"{self.failure}\nreplay: python -m tests.robustness --seeds {self.plan.seed}"
        )


def simulate(plan: Plan) -> Result:
    runners: list[Runner] = []

    async def main(directory: Path) -> None:
        deployment = SimulatedDeployment(plan, directory)
        await deployment.start()
        runners.append(Runner(deployment, Checker()))
        await runners[0].run(plan)
        await deployment.close()

    try:
        with TemporaryDirectory() as directory, small_thresholds(plan):
            run(main(Path(directory)))
    except Exception as error:  # A crash or a hang is a finding too.
        if not runners:
            raise
        failure = str(error) if isinstance(error, Violation) else traceback.format_exc(limit=-8)
        return Result(plan._replace(steps=plan.steps[: runners[0].position + 1]), failure, set())
    return Result(plan, "", runners[0].pairs)


def run_seed(seed: int, length: int = LENGTH) -> Result:
    return simulate(generate(seed, length))


def shrink(failed: Result, runs: int = 150, attempt: Callable[[Plan], Result] = simulate) -> Result:
    """Remove steps and concurrent actions for as long as the plan still fails."""

    def still_fails(steps: tuple[Step, ...]) -> bool:
        nonlocal failed, runs
        if (runs := runs - 1) < 0:
            return False
        result = attempt(failed.plan._replace(steps=steps))
        failed = result if result.failure else failed
        return bool(result.failure)

    size = len(failed.plan.steps)
    while size := size // 2:
        at = 0
        while at < len(steps := failed.plan.steps):
            if not still_fails(steps[:at] + steps[at + size :]):
                at += size
    for at in range(len(failed.plan.steps)):
        for action in failed.plan.steps[at].actions if at < len(failed.plan.steps) else ():
            steps = failed.plan.steps
            if at < len(steps) and (rest := tuple(a for a in steps[at].actions if a != action)):
                still_fails((*steps[:at], Step(rest), *steps[at + 1 :]))
    return failed
