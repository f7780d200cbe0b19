"""Measure a node's event loop utilization and attribute it to groups.

Raft, the store and all connections of a node run on one event loop, so a node can use at most one
core. Its utilization determines whether it can lead several groups (`leader_placement.py`).
"""

from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from time import thread_time
from typing import Final, NamedTuple

from shardkv.protocol.admin import GroupWork, Work

WINDOW_SECONDS: Final = 10.0
"""The maximum window over which utilization is averaged."""
_SCHEDULED: Final = Path("/proc/thread-self/schedstat")
_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")


class ThreadTimes(NamedTuple):
    """A thread's cumulative CPU time and scheduler wait time, in seconds."""

    computing: float
    waiting: float = 0.0  # runnable, but waiting for a core


class _Sample(NamedTuple):
    at: float
    spent: ThreadTimes
    operations: Mapping[int, int]  # operations by group


class LoadMeter:
    """A meter for recent event loop utilization. It has no timer; each query takes a sample.

    Args:
        spent: Returns the times of the event loop's thread.
        operations: Returns the cumulative operation count of each local group.
        machine: The ID of this machine.
    """

    def __init__(
        self,
        spent: Callable[[], ThreadTimes],
        operations: Callable[[], Mapping[int, int]],
        machine: str,
    ) -> None:
        self._spent, self._operations, self._machine = spent, operations, machine
        self._samples: deque[_Sample] = deque()

    def now(self, now: float) -> Work:
        """Return the current utilization, which is zero until there are two samples.

        Args:
            now: The current time in seconds.
        """
        samples, sample = self._samples, _Sample(now, self._spent(), self._operations())
        if samples and samples[-1].at < now - WINDOW_SECONDS:
            samples.clear()  # All samples are older than the window.
        while len(samples) > 1 and samples[1].at <= now - WINDOW_SECONDS:
            samples.popleft()
        samples.append(sample)
        first = samples[0]
        seconds = now - first.at
        if seconds <= 0:
            return Work(0, 0, self._machine, ())
        waited = max(0.0, sample.spent.waiting - first.spent.waiting) / seconds
        busy = max(0.0, sample.spent.computing - first.spent.computing) / seconds + waited
        operations = {
            gid: max(0, count - first.operations.get(gid, 0))
            for gid, count in sample.operations.items()
        }
        total = sum(operations.values())
        return Work(
            _thousandths(busy),
            _thousandths(waited),
            self._machine,
            tuple(
                GroupWork(gid, _thousandths(busy * count / total))
                for gid, count in operations.items()
                if count
            ),
        )


def _thousandths(share: float) -> int:
    return min(1000, round(1000 * share))


def current_thread_times() -> ThreadTimes:
    """Return the times of the calling thread."""
    try:
        computing, waiting, _ = _SCHEDULED.read_text().split()
    except (OSError, ValueError):  # not Linux, or a kernel without scheduler statistics
        return ThreadTimes(thread_time())
    return ThreadTimes(int(computing) / 1e9, int(waiting) / 1e9)


def machine_id() -> str:
    """Return an ID shared by all processes and containers on this machine, or "" if unavailable."""
    try:
        return _BOOT.read_text().strip()
    except OSError:
        return ""
