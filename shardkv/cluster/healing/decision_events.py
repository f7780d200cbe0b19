"""Turn the healer's decisions and their outcomes into events. This module performs no I/O.

The healer retries a failed step every few seconds, possibly for days, and may also alternate
between starting a change and canceling it. Only the 1st, 2nd, 4th, 8th, ... occurrence of the same
decision or failure becomes an event, so that retries never push the cause out of the event log.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from shardkv.cluster.healing.step_types import (
    AbortChange,
    HealingStep,
    action_and_reason,
    describe,
    gids_of,
    is_repair,
)
from shardkv.diagnosis.events import Event, unique_event
from shardkv.util.text import one_line

FORGET_SECONDS: Final = 1800.0
"""A step that was last attempted this long ago counts as a new decision."""
PART_CHARACTERS_MAX: Final = 1000
"""The maximum length of a step's description, and of its error, in an event."""


@dataclass(slots=True)
class _Attempts:
    """The recent attempts at one action."""

    last_at: float
    decisions: int = 0  # excluding the retries after a failure
    failures: int = 0  # since the last success


class DecisionEvents:
    """The source of the events about one healer's steps.

    Args:
        author: Distinguishes this process's events from those of all others.
        record: Receives each event.
        clock: Returns monotonic time in seconds.
    """

    def __init__(
        self, author: str, record: Callable[[Event], None], clock: Callable[[], float]
    ) -> None:
        self._author = author
        self._record = record
        self._clock = clock
        self._attempts: dict[str, _Attempts] = {}
        self._count = 0

    def on_start(self, step: HealingStep) -> None:
        """Note that the healer is about to execute a step."""
        now = self._clock()
        self._attempts = {
            action: attempts
            for action, attempts in self._attempts.items()
            if now - attempts.last_at < FORGET_SECONDS
        }
        attempts = self._attempts.setdefault(_identity(step), _Attempts(now))
        attempts.last_at = now
        if attempts.failures:
            return
        attempts.decisions += 1
        if _is_power_of_two(attempts.decisions):
            again = f" (decided {attempts.decisions} times)" if attempts.decisions > 1 else ""
            self._emit(step, "decided", f": {_description(step)}{again}")

    def on_end(self, step: HealingStep, error: Exception | None) -> None:
        """Note the outcome of the step that was started last."""
        attempts = self._attempts[_identity(step)]
        if error is None:
            if attempts.failures:
                rest = f" succeeded at attempt {attempts.failures + 1}: {_action(step)}"
                self._emit(step, "succeeded", rest)
            attempts.failures = 0
            return
        attempts.failures += 1
        if _is_power_of_two(attempts.failures):
            times = f" {attempts.failures} times" if attempts.failures > 1 else ""
            cause = one_line(str(error), PART_CHARACTERS_MAX)
            self._emit(step, "failed", f" failed{times} to {_action(step)}: {cause}")

    def _emit(self, step: HealingStep, outcome: str, rest: str) -> None:
        kind = "repair" if is_repair(step) else "rebalancing"
        self._count += 1
        details = {"is": outcome, "gids": list(gids_of(step))}
        self._record(unique_event(f"step/{self._author}/{self._count}", kind, kind + rest, details))


def _description(step: HealingStep) -> str:
    return one_line(describe(step), PART_CHARACTERS_MAX)


def _action(step: HealingStep) -> str:
    """Return what a step does without its reason, whose figures can change between attempts."""
    action, _ = action_and_reason(step)
    return one_line(action, PART_CHARACTERS_MAX)


def _identity(step: HealingStep) -> str:
    """Return what all attempts at a step have in common. Each one may get new replica IDs."""
    if isinstance(step, AbortChange):
        return f"abort/{step.gid}"
    return _action(step)


def _is_power_of_two(count: int) -> bool:
    return count.bit_count() == 1
