"""Measure a node's event loop utilization and attribute it to groups.

Raft, the store and all connections of a node run on one event loop, so a node can use at most one
core. Its utilization determines whether it can lead several groups (`leader_placement.py`).

A CPU quota can limit a node to less than that (`cpu_quotas.py`). A quota also throttles idle nodes,
so utilization is relative to the time in which the node was allowed to run. Beyond that, it
matters whether other nodes share the quota:

- With a quota of its own, a node is at least as busy as the fraction of the quota that it uses. It
  is not waiting for a core, because another node on the same machine could take over some work.
- Time in which a shared quota stops the node counts as waiting for a core, because the other nodes
  under that quota would be no faster.
"""

from collections import deque
from collections.abc import Callable, Mapping
from time import process_time, thread_time
from typing import Final, NamedTuple

from labrpc.system.cpu_quotas import CpuQuotas, QuotaUsage
from labrpc.system.resources import scheduler_seconds
from shardkv.cluster.healing.leader_placement import SATURATED
from shardkv.protocol.heartbeats import GroupUtilization, Utilization

WINDOW_SECONDS: Final = 10.0
"""The maximum window over which utilization is averaged."""
SATURATION_SECONDS: Final = 0.2
"""How often `SaturationGauge` measures."""
CORE_WAIT_MAX: Final = 0.05
"""The fraction of time that an event loop with a core of its own may spend waiting for it."""
_QUOTAS: Final = CpuQuotas()


class ThreadTimes(NamedTuple):
    """A thread's cumulative CPU time and scheduler wait time, in seconds."""

    computing: float
    waiting: float = 0.0  # runnable, but waiting for a core or for the quota
    quota: QuotaUsage = QuotaUsage()
    process: float = 0.0  # the CPU time of all threads of the process


class _Load(NamedTuple):
    """How a thread spent an interval, as fractions of it."""

    busy: float  # running or runnable, relative to what the quotas allow
    core_wait: float  # waiting for a core or for a shared quota
    throttled: float  # waiting for a quota of its own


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
        self._spent = spent
        self._operations = operations
        self._machine = machine
        self._samples: deque[_Sample] = deque()

    def measure(self, now: float) -> Utilization:
        """Return the current utilization, which is zero until there are two samples.

        Args:
            now: The current time in seconds.
        """
        samples = self._samples
        sample = _Sample(now, self._spent(), self._operations())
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

    The event loop must be nearly always busy, and its limit must be its own core or CPU quota.
    If it mainly waits for a core or a shared quota, the followers may be waiting too, and spreading
    the reads would only split the leader's large ReadIndex rounds into many small ones.

    Args:
        spent: Returns the times of the event loop's thread.
        clock: Returns monotonic time in seconds.
    """

    def __init__(self, spent: Callable[[], ThreadTimes], clock: Callable[[], float]) -> None:
        self._spent = spent
        self._clock = clock
        self._measured_at = clock()
        self._times = spent()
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
    def rate(before: float, after: float) -> float:
        return min(1.0, max(0.0, after - before) / seconds)

    waited = rate(first.waiting, last.waiting)
    stopped = min(waited, rate(first.quota.throttled, last.quota.throttled))
    shared = min(stopped, rate(first.quota.shared_throttled, last.quota.shared_throttled))
    wanted = rate(first.computing, last.computing) + waited - stopped
    quota_used = (last.process - first.process) / seconds / last.quota.own_cores
    busy = min(1.0, max(wanted / (1 - stopped) if stopped < 1 else 1.0, quota_used))
    return _Load(busy, min(busy, waited - stopped + shared), stopped - shared)


def _thousandths(share: float) -> int:
    return min(1000, round(1000 * share))


def current_thread_times() -> ThreadTimes:
    """Return the times of the calling thread."""
    if (seconds := scheduler_seconds()) is None:
        return ThreadTimes(thread_time())
    computing, waiting = seconds
    return ThreadTimes(computing, waiting, _QUOTAS.read(), process_time())
