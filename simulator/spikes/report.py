"""The measurements of a spike, and their comparison with the targets (O1 to O9)."""

from collections import Counter
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from simulator.observer import InvariantBroken
from simulator.spikes.loads import Load

SUCCESS_MIN: Final = 0.99
RECOVERY_SECONDS_MAX: Final = 3.0
BACKLOG_TIMEOUTS_MAX: Final = 4
"""What arrives at four times the capacity in one timeout, before any client has heard back."""


class Finding(NamedTuple):
    """One row of a report's table."""

    invariant: str
    subject: str
    measured: str
    target: str
    holds: bool


class Second(NamedTuple):
    """One second of a run."""

    goodput: float
    """The requests that succeeded in it, as a share of the capacity."""
    success: float
    """The share of successes among the requests that began in it."""
    backlog_seconds: float


@dataclass(slots=True, kw_only=True)
class Report:
    """What a run measured. A run that violates safety raises an error instead."""

    load: Load
    capacity: float = 0.0
    """The closed-loop throughput, in requests per second."""
    goodput: float = 0.0
    """The successes per second during the spike, as a share of the capacity."""
    recovery_seconds: float = inf
    elections: int = 0
    failed_calls: Counter[str] = field(default_factory=Counter)
    lost: list[str] = field(default_factory=list)
    light_success: float = 0.0
    backlog_seconds: float = 0.0
    """The most work that a node held, as the time that it takes at the capacity."""
    failed_requests: int = 0
    bulk_failures: list[str] = field(default_factory=list)
    crashes: int = 0
    moves: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    """The failed tries by the name of their error."""
    timeline: list[Second] = field(default_factory=list)

    def findings(self) -> list[Finding]:
        """Return a row for each invariant that applies to the load."""
        load = self.load
        if load.has_faults:
            return []
        calls = [f"{count} {name}" for name, count in self.failed_calls.items()]
        rows = [
            _none("O3", "elections", self.elections),
            _none("O4", "failed status and operator calls", ", ".join(calls)),
            _none("O5", "lost locks and leases", ", ".join(self.lost)),
            _at_least(
                "O6", "successes of the light client", self.light_success, load.light_success_min
            ),
        ]
        if load.is_burst:
            rows.append(_none("O8", "failed requests of the burst", self.failed_requests))
        else:
            recovery = self.recovery_seconds
            rows.append(_at_most("O2", "time until 99% succeed", recovery, RECOVERY_SECONDS_MAX))
        if load.has_bulk_work:
            rows.append(_none("O9", "failed bulk operations", ", ".join(self.bulk_failures)))
        elif not load.is_burst:  # these two count in busy requests, which bulk work would distort
            limit = BACKLOG_TIMEOUTS_MAX * load.timeout
            rows.append(_at_least("O1", "goodput / capacity", self.goodput, load.goodput_min))
            rows.append(_at_most("O7", "work held by a node", self.backlog_seconds, limit))
        return sorted(rows)

    def table(self) -> str:
        lines = [
            f"{row.invariant} {'ok' if row.holds else 'FAILED':6} {row.subject:33}"
            f"{row.measured} (target: {row.target})"
            for row in self.findings()
        ]
        if self.load.has_faults:
            lines.append(f"{self.crashes} crashes, {self.moves} moves, goodput {self.goodput:.1%}")
        errors = ", ".join(f"{count} {name}" for name, count in sorted(self.errors.items()))
        lines.append(f"safety holds; capacity {self.capacity:.0f}/s; failed tries: {errors or 0}")
        return "\n".join(lines)

    def check(self) -> None:
        """Raise `InvariantBroken` for the first target that was missed."""
        for row in self.findings():
            if not row.holds:
                raise InvariantBroken(row.invariant, f"a target was missed:\n{self.table()}")


def _none(invariant: str, subject: str, found: int | str) -> Finding:
    return Finding(invariant, subject, str(found or "none"), "none", not found)


def _at_least(invariant: str, subject: str, share: float, target: float) -> Finding:
    return Finding(invariant, subject, f"{share:.1%}", f"{target:.0%}", share >= target)


def _at_most(invariant: str, subject: str, seconds: float, target: float) -> Finding:
    measured = f"{seconds:.2f} s" if seconds < inf else "not within the run"
    return Finding(invariant, subject, measured, f"{target:g} s", seconds <= target)
