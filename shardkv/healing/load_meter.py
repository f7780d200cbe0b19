"""Measures how busy a node's loop is, and with which groups.

Raft, the store and the connections of a node all run on one loop, so one core is what a node can
use at most. How much of it is in use decides whether one node can lead several groups
(`leader_placement.py`).
"""

from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from time import thread_time
from typing import Final, NamedTuple

from shardkv.protocol.admin import GroupWork, Work

WINDOW_SECONDS: Final = 10.0
"""A share is that of so much time at most."""
_SCHEDULED: Final = Path("/proc/thread-self/schedstat")
_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")


class ThreadTimes(NamedTuple):
    """What a thread has spent since it began, in seconds."""

    computing: float
    waiting: float = 0.0  # ready, and without a core


class _Sample(NamedTuple):
    at: float
    spent: ThreadTimes
    asked: Mapping[int, int]  # operations by group


class LoadMeter:
    """Tells how busy the loop was lately. It keeps no time of its own: each question is a sample.

    Args:
        spent: What the loop's thread has spent.
        asked: How many operations each group that runs here was asked for, since the start.
        machine: Tells this machine from others.
    """

    def __init__(
        self, spent: Callable[[], ThreadTimes], asked: Callable[[], Mapping[int, int]], machine: str
    ) -> None:
        self._spent, self._asked, self._machine = spent, asked, machine
        self._samples: deque[_Sample] = deque()

    def now(self, now: float) -> Work:
        """The present shares; none before the second question.

        Args:
            now: Loop seconds.
        """
        samples, sample = self._samples, _Sample(now, self._spent(), self._asked())
        if samples and samples[-1].at < now - WINDOW_SECONDS:
            samples.clear()  # nobody asked for a while: that was not lately
        while len(samples) > 1 and samples[1].at <= now - WINDOW_SECONDS:
            samples.popleft()
        samples.append(sample)
        first = samples[0]
        seconds = now - first.at
        if seconds <= 0:
            return Work(0, 0, self._machine, ())
        waited = max(0.0, sample.spent.waiting - first.spent.waiting) / seconds
        busy = max(0.0, sample.spent.computing - first.spent.computing) / seconds + waited
        asked = {
            gid: max(0, count - first.asked.get(gid, 0)) for gid, count in sample.asked.items()
        }
        total = sum(asked.values())
        return Work(
            _thousandths(busy),
            _thousandths(waited),
            self._machine,
            tuple(
                GroupWork(gid, _thousandths(busy * count / total))
                for gid, count in asked.items()
                if count
            ),
        )


def _thousandths(share: float) -> int:
    return min(1000, round(1000 * share))


def current_thread_times() -> ThreadTimes:
    """What the thread that asks has spent."""
    try:
        computing, waiting, _ = _SCHEDULED.read_text().split()
    except (OSError, ValueError):  # another system, or a kernel that does not count
        return ThreadTimes(thread_time())
    return ThreadTimes(int(computing) / 1e9, int(waiting) / 1e9)


def machine_id() -> str:
    """The same in every process of this machine, in containers too; "" where nothing tells."""
    try:
        return _BOOT.read_text().strip()
    except OSError:
        return ""
