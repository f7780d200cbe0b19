"""Measures jobs on several sides, which take turns so that all see the same machine."""

import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from bench.builds import BenchmarkError
from bench.matrix.job import Job, with_prerequisites
from bench.matrix.sides import Side
from bench.measuring import median

JOB_SECONDS: Final = 1.0
"""Slow calls get fewer rounds, which end once a side has been timed for this long.

A warm-up that takes longer is the only round. Options for longer rounds raise this limit.
"""
IDLE_POLL_SECONDS: Final = 0.05
IDLE_CORES: Final = 0.2
IDLE_WAIT_SECONDS_MAX: Final = 5.0


class Timing(NamedTuple):
    rounds: int
    seconds: float
    """The length of a round."""


class Round(NamedTuple):
    seconds: float
    cpu_seconds: float
    calls: int
    megabytes: float
    """The side's memory afterward."""


class Cell(NamedTuple):
    """What a job cost one side. Times are medians over the rounds, per unit."""

    units: float
    us: float
    cpu_us: float
    megabytes: float
    """How much the side's memory grew during the job."""
    ratio: float | None
    """The median ratio of elapsed time to the peer's; None if the peer lacks the job."""


def measure(
    jobs: Sequence[Job], names: Collection[str], sides: Sequence[Side], timing: Timing
) -> Iterator[tuple[str, dict[str, Cell]]]:
    """Yield each named job's cells by side. The last side is the peer.

    Raises:
        BenchmarkError: A job failed or had a wrong result.
    """
    for job in with_prerequisites(jobs, names):
        try:
            units = dict(zip(sides, _on_all(sides, "prepare", job.name), strict=True))
            able = [side for side in sides if units[side] is not None]
            cells = {}
            if job.name in names:
                cells = _measure_job(job, {side: units[side] for side in able}, sides[-1], timing)
            else:
                _on_all(able, "run", 0)
            _on_all(able, "verify")
        except BenchmarkError as error:
            raise BenchmarkError(f"the job {job.name!r} failed: {error}") from None
        if cells:
            yield job.name, cells


def _on_all(sides: Sequence[Side], method: str, *arguments: object) -> list[Any]:
    """Make an untimed call on all sides at once."""
    for side in sides:
        side.worker.start(method, *arguments)
    return [side.worker.result() for side in sides]


def _measure_job(job: Job, units: dict[Side, float], peer: Side, timing: Timing) -> dict[str, Cell]:
    _wait_until_idle(units)
    memory = {side: side.megabytes() for side in units}
    rounds = _rounds(job, list(units), timing)

    def cell(side: Side) -> Cell:
        own, scale = [one[side] for one in rounds], 1e6 / units[side]
        ratios = [_per_call(one[side]) / _per_call(one[peer]) for one in rounds if peer in one]
        return Cell(
            units[side],
            scale * median(map(_per_call, own)),
            scale * median(one.cpu_seconds / one.calls for one in own),
            max(one.megabytes for one in own) - memory[side],
            median(ratios) if ratios else None,
        )

    return {side.name: cell(side) for side in units}


def _rounds(job: Job, sides: Sequence[Side], timing: Timing) -> list[dict[Side, Round]]:
    def take_turns() -> dict[Side, Round]:
        return {side: _round(side, job, timing.seconds) for side in sides}

    def is_enough(rounds: Sequence[dict[Side, Round]]) -> bool:
        limit = max(JOB_SECONDS, 1.5 * timing.rounds * timing.seconds)
        return any(sum(one[side].seconds for one in rounds) > limit for side in sides)

    warm_up = [take_turns()]
    if job.once or is_enough(warm_up):
        return warm_up
    rounds = [take_turns()]
    while len(rounds) < timing.rounds and not is_enough(rounds):
        rounds.append(take_turns())
    return rounds


def _per_call(one: Round) -> float:
    return one.seconds / one.calls


def _round(side: Side, job: Job, seconds: float) -> Round:
    cpu_before = side.cpu_seconds()
    elapsed, calls = side.worker.call("run", 0 if job.once else seconds)
    megabytes = side.megabytes()
    # The CPU time of a single call includes the work that followers and compactions do afterward.
    cpu_after = _wait_until_idle([side]) if job.once else side.cpu_seconds()
    return Round(elapsed, cpu_after - cpu_before, calls, megabytes)


def _wait_until_idle(sides: Collection[Side]) -> float:
    """Wait for background work to end, and return the sides' CPU time before they went idle."""
    deadline = time.monotonic() + IDLE_WAIT_SECONDS_MAX
    used = sum(side.cpu_seconds() for side in sides)
    while time.monotonic() < deadline:
        time.sleep(IDLE_POLL_SECONDS)
        now = sum(side.cpu_seconds() for side in sides)
        if now - used < IDLE_CORES * IDLE_POLL_SECONDS * len(sides):
            break
        used = now
    return used
