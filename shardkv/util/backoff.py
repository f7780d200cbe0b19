"""How long to wait before asking again, and how often something may be done at most.

Pauses are drawn at random up to a bound that doubles (full jitter), so that clients do not come
back together. Source: "Exponential Backoff And Jitter", AWS Architecture Blog, 2015.
"""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Final

from shardkv.limits import COPY_BYTES_PER_SECOND

FIRST_SECONDS: Final = 0.02
MOST_SECONDS: Final = 0.25
"""A group elects a leader within about a second. A client that waits much longer between two tries
would add to every outage, and a few tries a second cost next to nothing."""
_DOUBLINGS_MAX: Final = 16


class Backoff:
    """Pauses drawn from [0, bound]; the bound doubles with each one, from 20 ms up to 250 ms."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._failures = 0

    def reset(self) -> None:
        self._failures = 0

    def next(self) -> float:
        """The next pause, in seconds."""
        bound = min(MOST_SECONDS, FIRST_SECONDS * 2 ** min(self._failures, _DOUBLINGS_MAX))
        self._failures += 1
        return self._rng.uniform(0, bound)


class RateLimit:
    """Bytes a second, for all copies that arrive at one node."""

    def __init__(self, bytes_per_second: float = COPY_BYTES_PER_SECOND) -> None:
        self._rate = bytes_per_second
        self.taken = 0  # bytes, since the start
        self._free_at = 0.0  # loop seconds at which what was taken so far is paid for

    def charge(self, size: int) -> float:
        """Book `size` bytes that came; returns how long to wait for one's turn, in seconds."""
        self.taken += size
        now = asyncio.get_running_loop().time()
        wait = self._free_at - now
        self._free_at = max(self._free_at, now) + size / self._rate
        return max(wait, 0.0)

    async def take(self, size: int) -> None:
        """Wait for one's turn to have received `size` bytes."""
        if wait := self.charge(size):
            await asyncio.sleep(wait)


BUSY_OPERATIONS: Final = 20.0
"""Operations of clients a second from which on a node's copies keep all their pauses."""
LOOK_SECONDS: Final = 0.25
"""Over how long clients' operations are counted, at least."""
CALM_SECONDS: Final = 0.02
"""What a chunk takes, from its proposal to its commit, on nodes that have time for it."""
REST_SECONDS_MAX: Final = 0.5
GIVEN_SHARE: Final = 0.2
"""Of a busy node's time, for reading what other groups copy from it."""
IDLE_BATCH_CHUNKS: Final = 4
"""Chunks that an idle node proposes together, so that they share a log entry and its fsyncs."""
SLOW_CHUNK_SECONDS: Final = 0.05
"""Chunks that take longer than this each to commit are proposed one at a time. On a slow link or
disk, a whole batch could delay heartbeats for as long as an election timeout."""


class TransferThrottle(RateLimit):
    """How the copies that come to one node, or are read there, share its time with its clients.

    Where no client asks for anything a copy is as quick as the machine. Each side looks after its
    own clients, so neither has to know how busy the other one is.

    Args:
        answered: How many operations of clients the node has answered since its start.
        followed: Returns a number that changes whenever the node applies an entry as a follower.
            Such entries reveal clients of other nodes that depend on this node's log.
    """

    def __init__(self, answered: Callable[[], int], followed: Callable[[], int] = int) -> None:
        super().__init__()
        self._answered = answered
        self._followed = followed
        self._followed_then = 0
        self._is_following = False
        self._commits_quickly = False
        self._looked_at = float("-inf")
        self._then = 0  # operations
        self._busy = 0.0
        self._read_until = 0.0  # loop seconds at which what was read here is paid for

    @property
    def busy(self) -> float:
        """How much the node's clients need it, from 0 to 1."""
        self._sample()
        return self._busy

    @property
    def batch_chunks(self) -> int:
        """How many chunks a copy may propose together.

        All groups of a node share one log, so a client's write would wait for the whole batch.
        Batches are therefore used only while the node sees no other traffic, and while its
        chunks commit quickly.
        """
        self._sample()
        is_idle = not (self._busy or self._is_following)
        return IDLE_BATCH_CHUNKS if is_idle and self._commits_quickly else 1

    def committed(self, chunks: int, seconds: float) -> None:
        """Record that a batch of `chunks` chunks took `seconds` from proposal to commit."""
        self._commits_quickly = seconds <= chunks * SLOW_CHUNK_SECONDS

    def _sample(self) -> None:
        now = asyncio.get_running_loop().time()
        seconds = now - self._looked_at
        if seconds >= LOOK_SECONDS:
            answered = self._answered()
            # Clients that came a minute ago must not count as sixty times fewer.
            self._busy = min(1.0, (answered - self._then) / min(seconds, 1.0) / BUSY_OPERATIONS)
            self._looked_at, self._then = now, answered
            followed = self._followed()
            self._is_following, self._followed_then = followed != self._followed_then, followed

    def rest(self, took: float) -> float:
        """How long a copy rests after a chunk of rows whose commit took so long.

        With clients at work, as long as the commit took where the disks are calm, and a growing
        multiple where they are not.
        """
        return self.busy * min(took * (1 + took / CALM_SECONDS), REST_SECONDS_MAX)

    def pay(self, spent: float) -> float:
        """How long the answer waits after `spent` seconds in which a chunk was read and the node
        did nothing else."""
        now = asyncio.get_running_loop().time()
        until = max(self._read_until, now) + self.busy * spent / GIVEN_SHARE
        # No debt is left for times in which no client asks for anything.
        self._read_until = min(until, now + REST_SECONDS_MAX)
        return self._read_until - now
