"""Task scheduling for MapReduce. This module performs no I/O and reads no clock.

A task is reassigned, as a new *attempt*, only if it is not reported complete within
`PATIENCE_SECONDS`. The first attempt to report is accepted, whichever it is, and later reports are
ignored. Reduce tasks start once every map task is complete.
"""

from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import Final, NamedTuple

PATIENCE_SECONDS: Final = 10.0


class Phase(Enum):
    MAP = "map"
    REDUCE = "reduce"


class Assignment(NamedTuple):
    """One attempt at one task. Both are numbered from 0."""

    phase: Phase
    task: int
    attempt: int


@dataclass(slots=True)
class _Task:
    attempts: int = 0
    expires: float = -inf
    """When the task may be reassigned. An unassigned task is available immediately."""
    counts: int | None = None
    """The first attempt that was reported, or None if the task is not complete."""


class Schedule:
    """The state of all tasks in one job.

    Args:
        maps: The number of map tasks.
        reduces: The number of reduce tasks.
    """

    def __init__(
        self, maps: int, reduces: int, *, patience_seconds: float = PATIENCE_SECONDS
    ) -> None:
        self._tasks = {
            Phase.MAP: [_Task() for _ in range(maps)],
            Phase.REDUCE: [_Task() for _ in range(reduces)],
        }
        self._left = {Phase.MAP: maps, Phase.REDUCE: reduces}
        self._patience_seconds = patience_seconds

    @property
    def finished(self) -> bool:
        """Whether every task is complete."""
        return not any(self._left.values())

    @property
    def map_attempts(self) -> list[int]:
        """The accepted attempt of each map task. Valid only once all of them are complete."""
        attempts = [task.counts for task in self._tasks[Phase.MAP] if task.counts is not None]
        assert self._left[Phase.MAP] == 0, "all map tasks must finish before a reduce task starts"
        return attempts

    def assign(self, now: float) -> Assignment | None:
        """Return the next attempt for an idle worker, or None if no task is ready."""
        phase = Phase.MAP if self._left[Phase.MAP] else Phase.REDUCE
        for number, task in enumerate(self._tasks[phase]):
            if task.counts is None and task.expires <= now:
                attempt, task.attempts = task.attempts, task.attempts + 1
                task.expires = now + self._patience_seconds
                return Assignment(phase, number, attempt)
        return None

    def report(self, done: Assignment) -> bool:
        """Record a completed attempt, and return whether it is the accepted one.

        Raises:
            ValueError: The attempt was never assigned.
        """
        phase, number, attempt = done
        tasks = self._tasks[phase]
        if not (0 <= number < len(tasks) and 0 <= attempt < tasks[number].attempts):
            raise ValueError(f"{done} was never assigned")
        task = tasks[number]
        if task.counts is not None:
            return False
        task.counts = attempt
        self._left[phase] -= 1
        return True
