"""Shared benchmark utilities: process CPU time and memory, statistics, and result files."""

import argparse
import json
import math
import os
import platform
import statistics
import subprocess
import threading
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from shardkv.common.version import __version__

RESULTS: Final = Path(__file__).parent / "results"
TICKS_A_SECOND: Final = os.sysconf("SC_CLK_TCK")
SAMPLE_SECONDS: Final = 0.05


def cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time of all threads of a process, with 10 ms resolution."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_A_SECOND


def precise_cpu_seconds(pid: int) -> float:
    """Like `cpu_seconds`, but read the process's CPU clock, which is finer than /proc."""
    return time.clock_gettime(~pid << 3 | 2)


def memory_megabytes(pid: int, name: str = "RssAnon") -> float:
    """Return the resident memory of a process in MB (10^6 bytes).

    Args:
        name: The field of /proc/PID/status to read. `RssAnon` is anonymous memory. `RssFile` is
            mapped files, which the kernel can reclaim. `VmRSS` is the total, and `VmHWM` is its
            peak.
    """
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1]) * 1024 / 1e6
    raise KeyError(name)


def written_bytes(pid: int) -> int:
    """Return the number of bytes that a process has written to files on a disk."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


class CpuWatch:
    """A sampler that can report the CPU time of processes for any past interval.

    A load generator reports its start and end (as `time.time()` values, which are comparable across
    processes) only after it finishes. Sampling makes it possible to exclude its startup time.

    Args:
        pids: Returns the process IDs by name. It is called for each sample, because nodes can start
            and exit.
    """

    def __init__(self, pids: Callable[[], Mapping[str, int]]) -> None:
        self._pids = pids
        self._samples: dict[str, list[tuple[float, float]]] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> "CpuWatch":
        self._sample()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self._sample()

    def _run(self) -> None:
        while not self._stop.wait(SAMPLE_SECONDS):
            self._sample()

    def _sample(self) -> None:
        for name, pid in self._pids().items():
            try:
                self._samples.setdefault(name, []).append((time.time(), cpu_seconds(pid)))
            except FileNotFoundError, ProcessLookupError:
                continue  # The process has exited.

    def between(self, begin: float, end: float) -> dict[str, float]:
        """Return the CPU seconds that each process used between `begin` and `end`."""
        return {
            name: max(0.0, _at(samples, end) - _at(samples, begin))
            for name, samples in self._samples.items()
        }


def _at(samples: Sequence[tuple[float, float]], moment: float) -> float:
    """Return the CPU time at `moment`, interpolated between the adjacent samples."""
    place = bisect_left(samples, (moment, 0.0))
    if place == 0:
        return samples[0][1]
    if place == len(samples):
        return samples[-1][1]
    (before, low), (after, high) = samples[place - 1], samples[place]
    return low + (high - low) * (moment - before) / (after - before)


def median(values: Iterable[float]) -> float:
    return float(statistics.median(values))


def quantile(values: Sequence[float], share: float) -> float:
    """Return the `share` quantile (0 to 1) of the values, or 0 if there are none."""
    ordered = sorted(values)
    return ordered[min(int(len(ordered) * share), len(ordered) - 1)] if ordered else 0.0


def positive(text: str) -> float:
    """Parse an option that must be a positive number."""
    if not 0 < (number := float(text)) < math.inf:
        raise argparse.ArgumentTypeError("must be a positive number")
    return number


def save(name: str, options: argparse.Namespace | Mapping[str, Any], **fields: Any) -> Path:
    """Write a result file, including a description of the machine and the options.

    Args:
        name: The results go to `bench/results/NAME.json`, or to `NAME.json` if `name` is an
            absolute path.
        fields: The results. A field named `about` replaces the description of this process's build.
    """
    given = vars(options) if isinstance(options, argparse.Namespace) else dict(options)
    out = RESULTS / f"{name.removesuffix('.json')}.json"
    out.parent.mkdir(parents=True, exist_ok=True)
    said = {"about": about(given), **fields}
    out.write_text(json.dumps(_rounded(said), indent=1) + "\n")
    print(f"\nwritten to {os.path.relpath(out)}", flush=True)
    return out


def about(options: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "version": __version__,
        "commit": commit_of(RESULTS.parent),
        "cores": os.cpu_count(),
        "processor": _processor(),
        "python": platform.python_version(),
        "system": platform.release(),
        "load_before": round(os.getloadavg()[0], 2),
        "options": {key: _plain(value) for key, value in options.items()},
    }


def commit_of(directory: Path) -> str:
    """Return the commit checked out in a directory, or "" outside a Git repository.

    A trailing "+" marks uncommitted changes, other than to the files that benchmarks write.
    """
    git = ("git", "-C", str(directory))
    pages = ("performance.md", "sizing.md", "comparison.md", "overload.svg")
    outputs = ("bench/results", "README.md", *(f"docs/{page}" for page in pages))
    written = [f":/!{path}" for path in outputs]
    changed = _said(*git, "status", "--porcelain", "--untracked-files=no", ":/", *written)
    return _said(*git, "rev-parse", "--short", "HEAD") + ("+" if changed else "")


def _said(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout.strip()


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _plain(value: Any) -> Any:
    return value if isinstance(value, str | int | float | bool | list | None) else str(value)


def _rounded(value: Any) -> Any:
    """Round all floats to four decimal places, which exceeds the precision of the measurements."""
    if isinstance(value, float):
        return round(value, 4)
    if isinstance(value, Mapping):
        return {str(key): _rounded(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_rounded(one) for one in value]
    return value
