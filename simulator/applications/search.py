"""Runs a test with many seeds, and reduces a failure to the faults that it needs."""

from collections.abc import Callable, Iterator, Sequence
from itertools import product
from traceback import walk_tb

from simulator.applications.faults import Plan
from simulator.applications.processes import NotSimulated
from simulator.applications.simulation import Outcome

Play = Callable[[int, Plan | None], Outcome]


def find_failure(play: Play, seeds: Sequence[int]) -> tuple[int, Outcome, bool] | None:
    """Return the first failing seed, its smallest failing run, and whether that run repeats."""
    for seed in seeds:
        outcome = play(seed, None)
        if outcome.failure is None:
            continue
        if isinstance(outcome.failure, NotSimulated):  # A second run could block again.
            return seed, outcome, True
        if seed != seeds[0] and play(seeds[0], None).failure is not None:
            return seed, outcome, False  # Earlier runs have left state behind.
        outcome = _shrink(play, seed, outcome)
        # The last run also leaves the test's output and fixtures in the state of the failure.
        again = play(seed, outcome.faults)
        repeats = _kind(again) == _kind(outcome)
        return seed, again if repeats else outcome, repeats
    return None


def _shrink(play: Play, seed: int, outcome: Outcome) -> Outcome:
    for plan in _smaller_plans(outcome.faults):
        smaller = play(seed, plan)
        if _kind(smaller) == _kind(outcome):
            return _shrink(play, seed, smaller)
    return outcome


def _smaller_plans(plan: Plan) -> Iterator[Plan]:
    """Yield plans without one of the faults.

    A fault causes retries, so without it the same process reaches its later faults a few steps
    earlier. It may also need one more request, to open its session.
    """
    for steps, requests, dropped in product(range(5), (0, 1), plan):
        later = [one for one in plan if one.process == dropped.process and one > dropped]
        smaller = {one: plan[one] for one in plan if one != dropped and one not in later}
        for one in later:
            request = one.request and one.request + requests
            smaller[one._replace(step=one.step - steps, request=request)] = plan[one]
        if later or not (steps or requests):
            yield smaller


def _kind(outcome: Outcome) -> object:
    """Return the type of the failure and the line that raised it."""
    error = outcome.failure
    frames = list(walk_tb(error.__traceback__)) if error else []
    return type(error), [(frame.f_code, line) for frame, line in frames[-1:]]
