"""The admission queues of one process."""

import asyncio
from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import Final

from labrpc.admission.limit import FOR_REPORTS, FOR_REQUESTS, FOR_SCANS, Targets
from labrpc.admission.loop_lag import LoopLag
from labrpc.admission.queue import AdmissionQueue
from labrpc.admission.time_slice import TimeSlice

SHEDDING_SECONDS: Final = 5.0
"""For how long after its last rejection a process reports that it is shedding load."""
BYTES_PER_KEY: Final = 16
KEYS_MAX: Final = 512


def estimated_keys(size: int) -> int:
    """Return the cost of the keys in an undecoded request that may name hundreds of them."""
    return min(size // BYTES_PER_KEY, KEYS_MAX)


class Workload(Enum):
    """The requests of an interface that share a queue, because their costs are comparable."""

    READS = auto()
    WRITES = auto()
    SCANS = auto()
    REPORTS = auto()


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


class AdmissionControl:
    """Creates the queues of one event loop, and sums up their state for operators.

    Args:
        clock: See `TimeSlice`.

    Attributes:
        decoding: The time for decoding large frames.
        reading: The time for reads of named keys, which must not wait behind scans.
        scanning: The time for reads of ranges.
    """

    def __init__(self, clock: Callable[[], float] = _loop_time) -> None:
        self._lag = LoopLag()
        self.decoding = TimeSlice(clock)
        self.reading = TimeSlice(clock)
        self.scanning = TimeSlice(clock)
        self._queues: list[AdmissionQueue | TimeSlice] = [
            self.decoding,
            self.reading,
            self.scanning,
        ]
        self.is_pacing: Callable[[], bool] = lambda: False
        """Returns whether writes are waiting for compaction (`pacing.py`)."""

    def new_queue(
        self, *, wait_seconds_max: float = inf, targets: Targets = FOR_REQUESTS
    ) -> AdmissionQueue:
        """Create a queue on the running event loop. `AdmissionQueue` describes the arguments."""
        queue = AdmissionQueue(
            self._is_saturated, wait_seconds_max=wait_seconds_max, targets=targets
        )
        self._queues.append(queue)
        return queue

    def new_interface(self, targets: Targets = FOR_REQUESTS) -> dict[Workload, AdmissionQueue]:
        """Create the queues of an interface, with these targets for its reads and writes."""
        return {
            Workload.READS: self.new_queue(targets=targets),
            Workload.WRITES: self.new_queue(targets=targets),
            Workload.SCANS: self.new_queue(targets=FOR_SCANS),
            Workload.REPORTS: self.new_queue(targets=FOR_REPORTS),
        }

    def _is_saturated(self) -> bool:
        """Return whether more concurrent requests would only wait, so that limits cost nothing."""
        return self._lag.is_lagging() or self.is_pacing()

    def is_overloaded(self) -> bool:
        """Return whether the process is shedding load, or its event loop lags."""
        return self._lag.is_lagging() or self.is_shedding

    @property
    def is_shedding(self) -> bool:
        """Whether requests were recently rejected or abandoned, or clients told to send less."""
        return any(queue.has_shed_within(SHEDDING_SECONDS) for queue in self._queues)

    @property
    def queue_seconds(self) -> float:
        """The longest current queueing delay."""
        return max(queue.delay for queue in self._queues)

    @property
    def queued(self) -> int:
        """The number of waiting requests."""
        return sum(queue.queued for queue in self._queues)
