"""For how long a leader's own disk has kept an entry waiting (pure).

A leader may commit on a majority of *other* disks (dissertation, section 10.2.1), so an ill disk of
its own does not show in what is committed; it shows in everything that needs this disk itself:
applying, answering, snapshots. So a leader asks how long its oldest entry has waited for the disk.
"""

from collections import deque
from typing import Final

from raft.types import Index

SAMPLES_MAX: Final = 64
"""Samples kept of entries that wait; further ones are taken once some of these are durable."""
HALF_LIFE_SECONDS: Final = 5.0
"""In this time a long wait of the others comes to count for half."""


class LeaderDiskWait:
    """Samples of (last index, time), one each time the log was longer than at the last look.

    While an entry of a sample is not durable, it has waited at least since the sample was taken: so
    `waited` is never more than the truth, and less by one look at most. A disk that moves, but
    slowly, is found as well as one that stands still.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[Index, float]] = deque()

    @property
    def is_settled(self) -> bool:
        """Whether nothing was waiting at the last look."""
        return not self._samples

    def waited(self, durable: Index, last: Index, now: float) -> float:
        """Look, and return for how many seconds the oldest entry that is not durable has waited.

        Args:
            durable: The own log up to here is on the disk.
            last: The last entry of the own log.
            now: Loop seconds.
        """
        samples = self._samples
        while samples and (samples[0][0] <= durable or samples[0][0] > last):
            samples.popleft()
        if last > (samples[-1][0] if samples else durable) and len(samples) < SAMPLES_MAX:
            samples.append((last, now))
        return now - samples[0][1] if samples else 0.0


class FollowerDiskWait:
    """How long a majority of the others lately kept an entry waiting: what the own disk is measured
    by. Where all are slow, whoever looks at one moment finds the others ahead now and then.

    Args:
        seconds_max: What waited longer waited for no disk: a follower was away.
    """

    def __init__(self, seconds_max: float) -> None:
        self._disk, self._seconds_max = LeaderDiskWait(), seconds_max
        self._longest = self._at = 0.0

    def waited(self, durable: Index, last: Index, now: float) -> float:
        """Look; arguments as of `LeaderDiskWait.waited`, of a majority of the others."""
        faded = self._longest * 0.5 ** ((now - self._at) / HALF_LIFE_SECONDS)
        waited = min(self._disk.waited(durable, last, now), self._seconds_max)
        self._longest, self._at = max(faded, waited), now
        return self._longest
