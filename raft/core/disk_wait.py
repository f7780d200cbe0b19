"""Slow-disk detection for the leader.

A leader can commit entries using a majority of *other* disks (dissertation, section 10.2.1), so the
commit index does not reveal that its own disk is failing. But applying entries, responding to
clients and taking snapshots all need the local disk. The leader therefore measures how long its
oldest entry has been waiting to become durable.
"""

from collections import deque
from typing import Final

from raft.types import Index

SAMPLES_MAX: Final = 64
"""Maximum number of samples. Sampling resumes when some of the sampled entries are durable."""
HALF_LIFE_SECONDS: Final = 5.0
"""Half-life with which the followers' longest observed wait decays."""


class LeaderDiskWait:
    """Measures how long the oldest non-durable entry has been waiting for a disk.

    Each call of `measure` records a (last index, time) sample if the log has grown. An entry that
    is still not durable has waited at least since its sample was taken. The result therefore never
    overestimates the wait, and underestimates it by at most one sampling interval. This detects a
    slow disk as well as a stalled one.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[Index, float]] = deque()

    @property
    def is_idle(self) -> bool:
        """Whether every entry was durable at the last call of `measure`."""
        return not self._samples

    def measure(self, durable: Index, last: Index, now: float) -> float:
        """Take a sample and return how many seconds the oldest non-durable entry has waited.

        Args:
            durable: The index up to which the local log is durable.
            last: The last index of the local log.
            now: The event loop's time, in seconds.
        """
        samples = self._samples
        while samples and (samples[0][0] <= durable or samples[0][0] > last):
            samples.popleft()
        if last > (samples[-1][0] if samples else durable) and len(samples) < SAMPLES_MAX:
            samples.append((last, now))
        return now - samples[0][1] if samples else 0.0


class FollowerDiskWait:
    """The baseline for the leader's disk: how long a quorum of followers recently took to persist.

    It is a decaying maximum. If all disks are equally slow, an instantaneous comparison would
    sometimes find the followers ahead by chance.

    Args:
        seconds_max: The cap on a measured wait. A longer wait means that a follower was
            unavailable, not that its disk was slow.
    """

    def __init__(self, seconds_max: float) -> None:
        self._disk, self._seconds_max = LeaderDiskWait(), seconds_max
        self._longest = self._measured_at = 0.0

    def measure(self, durable: Index, last: Index, now: float) -> float:
        """Like `LeaderDiskWait.measure`, with `durable` as stored on a quorum of followers."""
        decayed = self._longest * 0.5 ** ((now - self._measured_at) / HALF_LIFE_SECONDS)
        waited = min(self._disk.measure(durable, last, now), self._seconds_max)
        self._longest, self._measured_at = max(decayed, waited), now
        return self._longest
