"""Exponential backoff for retries, and rate limiting for shard transfers.

Each delay is random, up to a limit that doubles with every retry (full jitter), so that clients do
not retry in lockstep. Source: "Exponential Backoff And Jitter", AWS Architecture Blog, 2015.
"""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Final

from shardkv.limits import COPY_BYTES_PER_SECOND

BACKOFF_SECONDS_MIN: Final = 0.02
BACKOFF_SECONDS_MAX: Final = 0.25
"""The maximum backoff.

A group elects a leader within about 1 second. A much longer backoff would extend every outage,
while a few retries per second cost almost nothing.
"""
_DOUBLINGS_MAX: Final = 16


def exponential_delay(retries: int, initial: float, maximum: float) -> float:
    """Return `initial` doubled once for each earlier retry, up to `maximum`, without jitter."""
    delay: float = initial * 2 ** min(retries, _DOUBLINGS_MAX)
    return min(maximum, delay)


class Backoff:
    """Exponential backoff with full jitter, whose limit doubles from 20 ms up to 250 ms."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._failures = 0

    def reset(self) -> None:
        self._failures = 0

    def next(self) -> float:
        """Return the next delay in seconds."""
        bound = exponential_delay(self._failures, BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX)
        self._failures += 1
        return self._rng.uniform(0, bound)


class RateLimit:
    """A byte rate limit that all incoming shard transfers on one node share."""

    def __init__(self, bytes_per_second: float = COPY_BYTES_PER_SECOND) -> None:
        self._rate = bytes_per_second
        self.charged_bytes = 0  # total bytes charged
        self._free_at = 0.0  # the loop time at which the bytes charged so far are paid off

    def charge(self, size: int) -> float:
        """Charge `size` received bytes, and return how many seconds the caller must wait."""
        self.charged_bytes += size
        now = asyncio.get_running_loop().time()
        wait = self._free_at - now
        self._free_at = max(self._free_at, now) + size / self._rate
        return max(wait, 0.0)

    async def acquire(self, size: int) -> None:
        """Charge `size` received bytes, and wait as long as the rate limit requires."""
        if wait := self.charge(size):
            await asyncio.sleep(wait)


BUSY_OPERATIONS: Final = 20.0
"""The rate of client operations per second at which transfers are fully throttled."""
SAMPLE_SECONDS: Final = 0.25
"""The minimum interval over which client operations are counted."""
FAST_COMMIT_SECONDS: Final = 0.02
"""The time from proposal to commit of a chunk on lightly loaded nodes."""
PAUSE_SECONDS_MAX: Final = 0.5
OUTGOING_SHARE: Final = 0.2
"""The share of a busy node's time that it may spend reading chunks for outgoing transfers."""
IDLE_BATCH_CHUNKS: Final = 4
"""Number of chunks that an idle node proposes together, to share a log entry and its fsyncs."""
SLOW_CHUNK_SECONDS: Final = 0.05
"""The commit time per chunk above which chunks are proposed one at a time.

On a slow link or disk, a whole batch could delay heartbeats for as long as an election timeout.
"""


class TransferThrottle(RateLimit):
    """The throttle that divides a node's time between shard transfers and client traffic.

    It applies to both incoming and outgoing transfers. Without client traffic, a transfer runs as
    fast as the machine allows. The source and the destination each protect their own clients, so
    neither needs to know the other's load.

    Args:
        served_operations: Returns the number of client operations served since the node started.
        follower_progress: Returns a number that changes whenever the node applies an entry as a
            follower. Such entries reveal clients of other nodes that depend on this node's log.
    """

    def __init__(
        self, served_operations: Callable[[], int], follower_progress: Callable[[], int] = int
    ) -> None:
        super().__init__()
        self._served_operations = served_operations
        self._follower_progress = follower_progress
        self._last_progress = 0
        self._is_following = False
        self._commits_quickly = False
        self._sampled_at = float("-inf")
        self._last_operations = 0  # the operation count at the last sample
        self._busy = 0.0
        self._read_until = 0.0  # the loop time at which the reads so far are paid off

    @property
    def busy(self) -> float:
        """The client load on this node, from 0 (idle) to 1."""
        self._sample()
        return self._busy

    @property
    def batch_chunks(self) -> int:
        """The number of chunks that a transfer may propose together.

        All groups on a node share one WAL, so a client's write would wait for the whole batch.
        Batches are therefore used only while the node sees no other traffic, and while its chunks
        commit quickly.
        """
        self._sample()
        is_idle = not (self._busy or self._is_following)
        return IDLE_BATCH_CHUNKS if is_idle and self._commits_quickly else 1

    def record_commit(self, chunks: int, seconds: float) -> None:
        """Record that a batch of `chunks` chunks took `seconds` from proposal to commit."""
        self._commits_quickly = seconds <= chunks * SLOW_CHUNK_SECONDS

    def _sample(self) -> None:
        now = asyncio.get_running_loop().time()
        seconds = now - self._sampled_at
        if seconds >= SAMPLE_SECONDS:
            operations = self._served_operations()
            # Cap the interval at 1 s, so that a long gap between samples does not dilute the load.
            rate = (operations - self._last_operations) / min(seconds, 1.0)
            self._busy = min(1.0, rate / BUSY_OPERATIONS)
            self._sampled_at, self._last_operations = now, operations
            progress = self._follower_progress()
            self._is_following, self._last_progress = progress != self._last_progress, progress

    def pause_after_commit(self, took: float) -> float:
        """Return how long a transfer pauses after a chunk of rows took `took` seconds to commit.

        Under client load, the pause is about the commit time if the disks are fast, and a growing
        multiple of it if they are slow.
        """
        return self.busy * min(took * (1 + took / FAST_COMMIT_SECONDS), PAUSE_SECONDS_MAX)

    def charge_read(self, spent: float) -> float:
        """Return how long to delay a pull response after reading its chunk blocked the node.

        `spent` is the duration of the read in seconds.
        """
        now = asyncio.get_running_loop().time()
        until = max(self._read_until, now) + self.busy * spent / OUTGOING_SHARE
        # Cap the debt, so that it does not carry over into periods without client load.
        self._read_until = min(until, now + PAUSE_SECONDS_MAX)
        return self._read_until - now
