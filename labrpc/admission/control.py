"""The admission queues of one process."""

from collections.abc import Callable
from math import inf
from typing import Final

from labrpc.admission.limit import FOR_REQUESTS, Targets
from labrpc.admission.loop_lag import LoopLag
from labrpc.admission.queue import AdmissionQueue

SHEDDING_SECONDS: Final = 5.0
"""For how long after its last rejection a process reports that it is shedding load."""


class AdmissionControl:
    """Creates the queues of one event loop, and sums up their state for operators."""

    def __init__(self) -> None:
        self._lag = LoopLag()
        self._queues: list[AdmissionQueue] = []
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

    def _is_saturated(self) -> bool:
        """Return whether more concurrent requests would only wait, so that limits cost nothing."""
        return self._lag.is_lagging() or self.is_pacing()

    @property
    def is_shedding(self) -> bool:
        """Whether requests were recently rejected or abandoned, or clients told to send less."""
        return any(queue.has_shed_within(SHEDDING_SECONDS) for queue in self._queues)

    @property
    def queue_seconds(self) -> float:
        """The longest current queueing delay."""
        return max((queue.delay for queue in self._queues), default=0.0)

    @property
    def queued(self) -> int:
        """The number of waiting requests."""
        return sum(queue.queued for queue in self._queues)
