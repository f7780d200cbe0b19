"""Measure whether a node's disk is slow or stalled.

A disk is *slow* if most syncs of the log have taken `SLOW_MS` for `SUSTAINED_SECONDS`. It is
*stalled* while one sync, or backpressure from the data database, lasts `STALL_MS` or longer.

**Invariant: a lack of CPU time does not make a disk look slow.** A busy or throttled event loop
notices late that a sync has finished, and the writer thread waits for the GIL and the CPU quota
too. Elapsed time is therefore only an upper bound on the latency. The lower bound is the sum of the
short timeouts that expired while the sync was running. Each counts at its nominal length, however
late it fired. Only the lower bound is used as evidence against the disk.

The monitor times syncs that happen anyway. It adds its own only while the disk seems slow, so that
an idle node can confirm that, and can notice when the disk recovers.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from math import inf
from typing import Final, NamedTuple

from raft.disk.log_store import LogStore
from raft.ports import Disk

SLOW_MS: Final = 50
SUSTAINED_SECONDS: Final = 5.0
SAMPLES_MIN: Final = 3
"""Fewer slow syncs than this are a hiccup, however long they take."""
SAMPLES_MAX: Final = 15
STALL_MS: Final = 1000
MEMORY_SECONDS: Final = 60.0
STEP_MS: Final = 10
"""The shortest timeout. Later ones add a quarter to the lower bound, up to `STALL_MS` each."""
PAUSE_SECONDS: Final = 0.25
"""The pause after timing a fast sync, which keeps the cost independent of the load."""
PROBE_SECONDS: Final = 1.0
"""How long a disk that seems slow may be idle before the monitor syncs it."""
PROBE_LATENCIES: Final = 10
"""Once a disk is known to be slow, it may be idle for this many times its latency, because a write
that arrives during a probe has to wait for it.
"""


class _Sample(NamedTuple):
    at_least_ms: int
    at_most_ms: int


class DiskMonitor:
    """The recent behavior of a node's disk. Syncs are timed only while `run` is running."""

    def __init__(
        self, log_store: LogStore, data_disk: Disk, has_disk_space: Callable[[], bool]
    ) -> None:
        self._log_store = log_store
        self._data_disk = data_disk
        self._has_disk_space = has_disk_space
        self._clock = asyncio.get_running_loop().time
        self._recent_ms: deque[int] = deque([0], maxlen=SAMPLES_MAX)  # upper bounds
        self._suspicion_ms: deque[int] = deque(maxlen=SAMPLES_MAX)
        """The lower bounds since a slow sync, as long as most of them are slow."""
        self._suspected_at = 0.0
        self._is_slow = False
        self._slow_at = -inf
        self._sync_since = inf
        self._backpressure: asyncio.Future[None] | None = None
        self._backpressure_since = inf
        self._stalled_at = -inf

    @property
    def slow_ms(self) -> int:
        """A lower bound on the median latency of a sync if the disk is slow, and otherwise 0."""
        return median_low(self._suspicion_ms) if self._is_slow else 0

    @property
    def latency_ms(self) -> int:
        """A pessimistic estimate of the latency of the next sync."""
        return max(median_low(self._recent_ms), self._recent_ms[-1])

    @property
    def was_slow(self) -> bool:
        """Whether the disk has been slow within the last `MEMORY_SECONDS`."""
        return self._clock() - self._slow_at < MEMORY_SECONDS

    @property
    def has_stalled(self) -> bool:
        """Whether the disk has stalled within the last `MEMORY_SECONDS`."""
        return self._clock() - self._stalled_at < MEMORY_SECONDS

    def measure_wait_ms(self) -> int:
        """Return how long the current sync or backpressure has lasted.

        Backpressure is timed from the first call that finds it, so call this regularly.
        """
        now, backpressure = self._clock(), self._data_disk.backpressure
        if backpressure is not self._backpressure:
            self._backpressure = backpressure
            self._backpressure_since = inf if backpressure is None else now
        if 1000 * (now - self._backpressure_since) >= STALL_MS:
            self._stalled_at = now
        return round(1000 * (now - min(now, self._sync_since, self._backpressure_since)))

    async def run(self) -> None:
        """Time syncs until canceled."""
        while True:
            # After a pause, only the rest of a sync can be timed, which cannot prove it fast.
            is_partial = self._log_store.running_sync is not None
            sample = await self._time_next_sync()
            if is_partial and sample.at_least_ms < SLOW_MS:
                sample = await self._time_next_sync()
            while sample.at_least_ms >= SLOW_MS:
                self._record(sample)
                sample = await self._time_next_sync()
            self._record(sample)
            await asyncio.sleep(PAUSE_SECONDS)

    async def _time_next_sync(self) -> _Sample:
        sync = self._log_store.running_sync or await self._wait_for_sync()
        started = self._sync_since = self._clock()
        at_least_ms = 0
        while not sync.done():
            step_ms = min(max(STEP_MS, at_least_ms // 4), STALL_MS)
            await asyncio.wait([sync], timeout=step_ms / 1000)
            if not sync.done():
                at_least_ms += step_ms
            if at_least_ms >= STALL_MS:
                self._stalled_at = self._clock()
        self._sync_since = inf
        return _Sample(at_least_ms, round(1000 * (self._clock() - started)))

    async def _wait_for_sync(self) -> "asyncio.Future[None]":
        started = self._log_store.next_sync()
        while self._suspicion_ms and not started.done():
            latency_ms = min(self.slow_ms, self._suspicion_ms[-1])
            idle_seconds = max(PROBE_SECONDS, PROBE_LATENCIES * latency_ms / 1000)
            await asyncio.wait([started], timeout=idle_seconds)
            # A probe writes a few bytes, which must not use up the reserve of a full disk.
            if not started.done() and self._has_disk_space():
                self._log_store.probe()
        return await started

    def _record(self, sample: _Sample) -> None:
        now, suspicion = self._clock(), self._suspicion_ms
        self._recent_ms.append(sample.at_most_ms)
        if not suspicion:
            self._suspected_at = now - sample.at_least_ms / 1000
        suspicion.append(sample.at_least_ms)
        if median_low(suspicion) < SLOW_MS:
            suspicion.clear()
            self._is_slow = False
        elif (
            sample.at_least_ms >= SLOW_MS
            and len(suspicion) >= SAMPLES_MIN
            and now - self._suspected_at >= SUSTAINED_SECONDS
        ):
            self._is_slow = True
            self._slow_at = now


def median_low(values: Collection[int]) -> int:
    """Like `statistics.median_low`, whose module would slow down the start of every process."""
    return sorted(values)[(len(values) - 1) // 2]
