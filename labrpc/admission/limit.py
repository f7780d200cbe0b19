"""Derives the amount of work that may run at once from the measured queueing delay.

Work is counted in *cost* units. One unit is about one operation on a small value.

By Little's law, work in progress is throughput times latency. The limit is therefore the measured
throughput times the acceptable latency, which is the latency without any queueing plus a
target. That much work keeps the server busy, and more would only wait inside it.

High latency alone is not overload. A slow disk or a distant replica delays a large batch no more
than a small one, so a limit would only reduce throughput. Two rules keep them apart:

- The limit starts to apply only when the latency does harm: the event loop lags, which delays Raft
  and health probes, or requests finish after their deadlines.
- Latency that remains when almost nothing is running becomes the new baseline.
"""

from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

TARGET_SECONDS: Final = 0.125
"""The acceptable queueing delay of admitted work."""
USUAL_SHARE_OF_PEAK: Final = 0.8
ROUND_SHARE_OF_PEAK_MAX: Final = 1.3
"""A large batch that finishes in a short round overstates the throughput."""
FLOOR_SHARE: Final = 0.7
"""A dip in throughput lowers the limit to no less than this share of its usual value."""
STRETCH_MAX: Final = 1.8
THROUGHPUT_SECONDS: Final = 0.6
PEAK_HALF_LIFE_SECONDS: Final = 6.0
"""Long enough to bridge a compaction, and short enough to follow a lasting loss of capacity."""
ONSET_SHARE: Final = 0.4
"""The share of the target at which a lagging loop stops admitting everything."""
ROUND_SECONDS: Final = 0.1
"""The least time over which throughput and latency are averaged."""
COST_MIN: Final = 64
"""Less work would make batches so small that their fixed cost takes most of the server's time."""
LIGHT_COST: Final = 16
"""Up to this much running work, latency is not caused by the load."""
COST_MAX: Final = 8192
BASELINE_FACTOR: Final = 2
"""Under any load, a request may wait for the fsync or round trip before its own."""
BASELINE_ROUNDS: Final = 4
LAGGING_BASELINE_SECONDS_MAX: Final = 0.05
"""The largest baseline that is learned while the loop lags.

The latency then comes from other queues. If each queue accepted the delay that the others cause,
they would raise one another's limits without end.
"""
LATE_SHARE: Final = 0.1
HARMFUL_SECONDS: Final = 2.0
"""Latency that endangers lock renewals, however patient the other callers are."""
CALM_SECONDS: Final = 5.0
"""The limit is lifted when no request has had to wait for this long."""


class Targets(NamedTuple):
    """The acceptable queueing delay and the range of the limit, for one kind of queue."""

    seconds: float
    cost_min: int
    cost_max: int = COST_MAX
    """The limit until overload is detected. If it equals `cost_min`, the limit is fixed."""
    stuck_seconds: float = inf
    """Under a fixed limit, a request stops counting after this long, unless the loop lags."""


FOR_FRAMES: Final = Targets(TARGET_SECONDS, COST_MIN // 2)
"""For batches of operations, which also wait in their clients, and for gRPC's waves of calls."""
FOR_REQUESTS: Final = Targets(0.2, COST_MIN)
"""For single requests, such as HTTP's. Their latency includes the batching in this process."""
FOR_SCANS: Final = Targets(0.2, 16, 16, stuck_seconds=1.0)
"""For pages of listings and for snapshots. Each holds megabytes before its latency is known."""
FOR_REPORTS: Final = Targets(0.2, 4, 4)
"""For requests that visit a whole range. A few fill the server, and more would all finish late."""


class ConcurrencyLimit:
    """The limit of one queue. Time is passed in.

    Args:
        is_lagging: Returns whether callbacks are queueing up in the event loop.

    Attributes:
        cost: New work may start while less than this is running.
        is_engaged: Whether `cost` follows the measurements. Otherwise it is the highest limit.
        latency: The mean latency of the last round, in seconds.
        reached_at: When a request last had to wait. The queue sets it.
    """

    def __init__(self, is_lagging: Callable[[], bool], targets: Targets = FOR_REQUESTS) -> None:
        self._target_seconds = targets.seconds
        self._cost_min = targets.cost_min
        self._is_fixed = targets.cost_min == targets.cost_max
        self.cost = float(targets.cost_max)
        self.is_engaged = False
        self.latency = 0.0
        self.reached_at = -inf
        self._is_lagging = is_lagging
        self._baseline = 0.0
        self._rounds_at_minimum = 0
        self._is_at_floor = False
        self._was_slow = False
        self._throughput = 0.0
        self._peak_throughput = 0.0
        self._stretch = 1.0

        # The current round. Requests are weighted by their cost.
        self._round_started_at = -inf
        self._finished = 0
        self._finished_late = 0
        self._total_seconds = 0.0
        self._is_light = True

    @property
    def acceptable_latency(self) -> float:
        target = max(self._target_seconds, TARGET_SECONDS * self._stretch)
        return BASELINE_FACTOR * self._baseline + target

    @property
    def usual_throughput(self) -> float:
        """The cost per second that the server has recently sustained, apart from dips."""
        return USUAL_SHARE_OF_PEAK * self._peak_throughput

    @property
    def _floor(self) -> float:
        """The lowest limit. In a dip, a round may take the acceptable latency at any size."""
        usual_cost = self.usual_throughput * TARGET_SECONDS
        return min(max(self._cost_min, FLOOR_SHARE * usual_cost), COST_MAX)

    def queueing_delay(self, latency: float) -> float:
        """Return the part of a request's latency that is due to the load."""
        return max(0.0, latency - BASELINE_FACTOR * self._baseline)

    def record(self, cost: int, started_at: float, now: float, running: int, is_late: bool) -> None:
        """Record a finished request.

        Args:
            running: The cost of the other requests that are running.
            is_late: Whether the request finished after its deadline.
        """
        if not self._finished and started_at > self._round_started_at:
            self._round_started_at = started_at  # Idle time says nothing about throughput.
        if cost > self.cost and now - started_at <= self.acceptable_latency:
            # The cost may be a worst case, such as that of deleting a range that turns out to be
            # empty. If it counted in full, it would raise the limit for seconds.
            cost = int(self.cost)
        self._finished += cost
        self._total_seconds += cost * (now - started_at)
        if is_late:
            self._finished_late += cost
        if running >= LIGHT_COST or cost > LIGHT_COST:
            self._is_light = False
        if now - self._round_started_at >= ROUND_SECONDS:
            self._end_round(now, running)

    def check_onset(self, oldest_age: float, running: int, now: float) -> None:
        """Apply the limit at once if a flood keeps the loop from finishing any round.

        Args:
            oldest_age: For how long the oldest running request has run.
        """
        onset_seconds = ONSET_SHARE * self._target_seconds
        # Asking early starts the measurement, so that it is ready when it is needed.
        if oldest_age < onset_seconds / 10 or not self._is_lagging():
            return
        if self.queueing_delay(oldest_age) > onset_seconds:
            self._engage(max(running / 2, self._cost_min), now)

    def _engage(self, cost: float, now: float) -> None:
        if self._is_fixed:
            return
        self.is_engaged = True
        self.reached_at = now
        self.cost = cost

    def _end_round(self, now: float, running: int) -> None:
        previous_latency = self.latency
        self.latency = self._total_seconds / self._finished
        self._baseline = min(self._baseline, self.latency)
        self._update_stretch(now - self._round_started_at)
        if self.is_engaged:
            self._adjust(now, running)
        elif self._is_light:
            if self.latency <= LAGGING_BASELINE_SECONDS_MAX or not self._is_lagging():
                # A single slow round may be a pause.
                self._baseline = min(self.latency, previous_latency)
            self._was_slow = False
        else:
            self._engage_if_overloaded(now)
        self._round_started_at = now
        self._finished = self._finished_late = 0
        self._total_seconds = 0.0
        self._is_light = True

    def _update_stretch(self, seconds: float) -> None:
        """Accept more delay while the limit holds the throughput below its recent peak.

        Smaller batches cost more per request. After a dip in throughput, such as a compaction, a
        lower limit would therefore cause a lower throughput, and that an even lower limit.
        """
        weight = min(1.0, seconds / THROUGHPUT_SECONDS)
        self._throughput += weight * (self._finished / seconds - self._throughput)
        faded = self._peak_throughput * 0.5 ** (seconds / PEAK_HALF_LIFE_SECONDS)
        self._peak_throughput = max(faded, self._throughput)
        shortfall = max(1.0, self.usual_throughput / self._throughput)
        self._stretch = min(shortfall, STRETCH_MAX) if self.is_engaged else 1.0

    def _sustainable_cost(self, now: float) -> float:
        throughput = self._finished / (now - self._round_started_at)
        throughput = min(throughput, ROUND_SHARE_OF_PEAK_MAX * self._peak_throughput)
        return min(max(throughput * self.acceptable_latency, self._floor), COST_MAX)

    def _engage_if_overloaded(self, now: float) -> None:
        """Apply the limit after two slow rounds. One may be a pause that is already over."""
        is_slow = self.latency > self.acceptable_latency
        is_harmful = is_slow and (
            self._is_lagging()
            or self._finished_late > LATE_SHARE * self._finished
            or self.latency > HARMFUL_SECONDS
        )
        if is_harmful and self._was_slow:
            self._engage(self._sustainable_cost(now), now)
        self._was_slow = is_slow

    def _adjust(self, now: float, running: int) -> None:
        is_lagging = self._is_lagging()
        # The first rounds at the minimum still include work that was admitted earlier.
        is_minimal = self._is_at_floor and running <= 2 * self._floor
        self._rounds_at_minimum = self._rounds_at_minimum + 1 if is_minimal else 0
        if self._rounds_at_minimum >= BASELINE_ROUNDS:
            ceiling = max(self._baseline, LAGGING_BASELINE_SECONDS_MAX) if is_lagging else inf
            self._baseline = min(self.latency, ceiling)
        elif is_lagging and self._finished_late > LATE_SHARE * self._finished:
            self._baseline /= 2  # It may date from a time when the disk or the network was slow.
        # Requests finish in batches, so the throughput of one round is only a rough estimate.
        sustainable = self._sustainable_cost(now)
        if self.latency > self.acceptable_latency:
            proportional = self.cost * self.acceptable_latency / self.latency
            self.cost = min(self.cost, max(sustainable, proportional, self.cost / 2))
        elif now - self.reached_at < CALM_SECONDS:
            self.cost = max(self.cost, min(sustainable, 2 * self.cost))
        else:
            self.is_engaged = self._was_slow = False
            self.cost = float(COST_MAX)
        self._is_at_floor = self.cost <= self._floor
