"""The result type of the load generators, and CPU time accounting for a load."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from bench.measuring import CpuWatch
from shardkv.cli.bench import BenchSummary, Measurements


@dataclass(frozen=True, slots=True)
class Taken:
    """The figures of one measurement, and the interval that it covered."""

    figures: BenchSummary
    began: float
    """The start time, as a `time.time()` value."""
    seconds: float
    client_cpu_seconds: float
    """The CPU time of all client processes together."""

    @classmethod
    def of(cls, measured: Measurements) -> "Taken":
        return cls(
            BenchSummary.of(measured), measured.began, measured.seconds, measured.cpu_seconds
        )


type Generator = Callable[[str, int], Taken]
"""Runs "put" or "get" for a number of seconds."""


def with_cpu(pids: Callable[[], Mapping[str, int]], load: Callable[[], Taken]) -> dict[str, Any]:
    """Run a load, and return its figures with each process's CPU time per successful operation."""
    with CpuWatch(pids) as watch:
        taken = load()
    spent = watch.between(taken.began, taken.began + taken.seconds)
    spent["client"] = taken.client_cpu_seconds
    operations = taken.figures.operations
    each = {name: cpu / operations * 1e6 if operations else 0.0 for name, cpu in spent.items()}
    return {**taken.figures.as_dict(), "cpu_us": each}
