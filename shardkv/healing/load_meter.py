"""Measure a node's event loop utilization and attribute it to groups.

Raft, the store and all connections of a node run on one event loop, so a node can use at most one
core. Its utilization determines whether it can lead several groups (`leader_placement.py`).

A CPU quota can limit a node to less than that. Time in which the quota stops the node counts as
busy, but not as waiting for a core: another node on the same machine has a quota of its own, so it
could take over some of the work.
"""

from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from time import thread_time
from typing import Final, NamedTuple

from shardkv.healing.leader_placement import SATURATED
from shardkv.protocol.admin import GroupUtilization, Utilization

WINDOW_SECONDS: Final = 10.0
"""The maximum window over which utilization is averaged."""
SATURATION_SECONDS: Final = 0.2
"""How often `SaturationGauge` measures."""
CORE_WAIT_MAX: Final = 0.05
"""The fraction of time that an event loop with a core of its own may spend waiting for it."""
_SCHEDSTAT_FILE: Final = Path("/proc/thread-self/schedstat")
_OWN_CGROUPS: Final = Path("/proc/self/cgroup")
_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_THROTTLED_UNITS: Final = {"throttled_time": 1e-9, "throttled_usec": 1e-6}  # cgroup v1 and v2
_BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")


class ThreadTimes(NamedTuple):
    """A thread's cumulative CPU time and scheduler wait time, in seconds."""

    computing: float
    waiting: float = 0.0  # runnable, but waiting for a core or for the quota
    throttled: float = 0.0  # the process was stopped by its CPU quota


class _Load(NamedTuple):
    """How a thread spent an interval, as fractions of it."""

    busy: float  # running or runnable
    core_wait: float  # waiting for a core, but not for the quota
    throttled: float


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

    def measure(self, now: float) -> Utilization:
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
            return Utilization(0, 0, self._machine, ())
        busy, core_wait, _ = _load_between(first.spent, sample.spent, seconds)
        operations = {
            gid: max(0, count - first.operations.get(gid, 0))
            for gid, count in sample.operations.items()
        }
        total = sum(operations.values())
        return Utilization(
            _thousandths(busy),
            _thousandths(core_wait),
            self._machine,
            tuple(
                GroupUtilization(gid, _thousandths(busy * count / total))
                for gid, count in operations.items()
                if count
            ),
        )


class SaturationGauge:
    """Tells within a fraction of a second whether followers should take over reads.

    The event loop must be nearly always busy, and its limit must be its own core or its CPU quota.
    If it mainly waits for a core, the followers may be waiting for the same cores, and spreading
    the reads would only split the leader's large ReadIndex rounds into many small ones.

    Args:
        spent: Returns the times of the event loop's thread.
        clock: Returns monotonic time in seconds.
    """

    def __init__(self, spent: Callable[[], ThreadTimes], clock: Callable[[], float]) -> None:
        self._spent, self._clock = spent, clock
        self._measured_at, self._times = clock(), spent()
        self._is_saturated = False

    def is_saturated(self) -> bool:
        """Return whether the event loop was saturated during the last interval."""
        seconds = self._clock() - self._measured_at
        if seconds >= SATURATION_SECONDS:
            times = self._spent()
            load = _load_between(self._times, times, seconds)
            is_contended = load.core_wait >= max(CORE_WAIT_MAX, load.throttled)
            self._is_saturated = load.busy >= SATURATED and not is_contended
            self._measured_at, self._times = self._measured_at + seconds, times
        return self._is_saturated


def _load_between(first: ThreadTimes, last: ThreadTimes, seconds: float) -> _Load:
    waited = max(0.0, last.waiting - first.waiting) / seconds
    throttled = max(0.0, last.throttled - first.throttled) / seconds
    computed = max(0.0, last.computing - first.computing) / seconds
    busy = min(1.0, computed + max(waited, throttled))
    return _Load(busy, max(0.0, waited - throttled), throttled)


def _thousandths(share: float) -> int:
    return min(1000, round(1000 * share))


def current_thread_times() -> ThreadTimes:
    """Return the times of the calling thread."""
    try:
        computing, waiting, _ = _SCHEDSTAT_FILE.read_text().split()
    except (OSError, ValueError):  # not Linux, or a kernel without scheduler statistics
        return ThreadTimes(thread_time())
    return ThreadTimes(int(computing) / 1e9, int(waiting) / 1e9, throttled_seconds())


def throttled_seconds(groups: Path = _OWN_CGROUPS, root: Path = _CGROUP_ROOT) -> float:
    """Return for how long this process's cgroup has been throttled, or 0 if that is unknown.

    Args:
        groups: The file that lists the process's cgroups.
        root: The directory under which cgroups are mounted.
    """
    for _, controllers, path in (line.split(":", 2) for line in _lines_of(groups)):
        if controllers and "cpu" not in controllers.split(","):
            continue
        mount = root / "cpu" if controllers else root
        # In a container, the mount's root can be the process's own cgroup.
        lines = _lines_of(mount / path.lstrip("/") / "cpu.stat") or _lines_of(mount / "cpu.stat")
        for name, _, value in (line.partition(" ") for line in lines):
            if name in _THROTTLED_UNITS:
                return int(value) * _THROTTLED_UNITS[name]
    return 0.0


def _lines_of(path: Path) -> list[str]:
    """Return the lines of a kernel file, or none if this system does not have it."""
    try:
        return path.read_text(errors="replace").splitlines()
    except OSError:
        return []


def machine_id() -> str:
    """Return an ID shared by all processes and containers on this machine, or "" if unavailable."""
    try:
        return _BOOT_ID_FILE.read_text().strip()
    except OSError:
        return ""
