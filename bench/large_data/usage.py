"""Measure the CPU time, disk writes, memory and disk space of nodes from the outside."""

import contextlib
import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from bench.measuring import cpu_seconds, memory_megabytes, written_bytes
from shardkv.datadir.disk_space import BALLAST_FILE


class Sample(NamedTuple):
    cpu_seconds: float = 0.0
    written_bytes: int = 0
    memory_mb: float = 0.0


def sample_process(pid: int) -> Sample | None:
    """Return a process's counters, or None if it has exited."""
    try:
        return Sample(cpu_seconds(pid), written_bytes(pid), memory_megabytes(pid))
    except FileNotFoundError, ProcessLookupError, PermissionError, KeyError:
        return None  # A zombie has no memory, and only root can read its I/O counters.


class Usage:
    """What nodes have used since this object was created. They may start and exit meanwhile."""

    def __init__(
        self,
        pids: Callable[[], Mapping[str, int]],
        clock: Callable[[], float],
        read: Callable[[int], Sample | None] = sample_process,
    ) -> None:
        self._pids = pids
        self._clock = clock
        self._read = read
        self._latest: dict[tuple[str, int], Sample] = {}
        self._memory: list[tuple[float, float]] = []
        self._began = clock()
        self.sample()
        self._initial = dict(self._latest)

    def sample(self) -> None:
        for name, pid in self._pids().items():
            if (sample := self._read(pid)) is not None:
                self._latest[name, pid] = sample
                self._memory.append((self._clock(), sample.memory_mb))

    def totals(self) -> dict[str, Any]:
        cpu, written = defaultdict[str, float](float), defaultdict[str, int](int)
        for (name, pid), latest in self._latest.items():
            initial = self._initial.get((name, pid), Sample())
            cpu[name] += latest.cpu_seconds - initial.cpu_seconds
            written[name] += latest.written_bytes - initial.written_bytes
        return {
            "node_cpu_seconds": cpu,
            "written_bytes": written,
            "memory_mb": self._peak_memory(self._began, self._clock()),
        }

    def intervals(self, ends: Sequence[float]) -> list[dict[str, float]]:
        """Return the length and the peak memory of consecutive intervals."""
        return [
            {"seconds": end - begin, "memory_mb": self._peak_memory(begin, end)}
            for begin, end in pairwise([self._began, *ends])
        ]

    def _peak_memory(self, begin: float, end: float) -> float:
        return max((size for moment, size in self._memory if begin <= moment <= end), default=0.0)


def disk_bytes(directory: Path) -> int:
    """Return the space that a data directory occupies, apart from the fixed ballast file."""
    blocks = {}
    for parent, _, names in os.walk(directory):
        for name in set(names) - {BALLAST_FILE}:
            with contextlib.suppress(FileNotFoundError):  # A compaction has just deleted it.
                status = Path(parent, name).stat()
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())
