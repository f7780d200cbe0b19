"""Tracks an upper bound on a replica's staleness, for bounded-staleness reads.

No clocks are compared between nodes. A replica records the time *a*, on its own clock, at which it
requests a read index. The leader confirms through later heartbeats that it was still the leader
when the request arrived (`raft/core/reads.py`). Every write acknowledged before *a* is therefore at
or below the returned index. Once the replica has applied that index, its state includes all of
those writes, so its age is at most the time since *a*, regardless of message delays.

Every read barrier updates this bound. In addition, a follower piggybacks a request on regular
heartbeats every `REFRESH_SECONDS`. If the leader is lost, each replica thus knows when a leader
with a quorum last confirmed its state, and can still serve reads that allow that much staleness.

The measured age is increased by `RATE_DRIFT` to allow for a slow clock. This does not cover a clock
that stops while the machine is suspended; the age then excludes the time suspended (see
docs/data-model.md).
"""

from math import inf
from typing import Final

from raft.core.ready import ReadState
from raft.types import Index

REFRESH_SECONDS: Final = 0.8
RATE_DRIFT: Final = 0.1
"""Maximum fraction of real time by which a clock is assumed to run slow."""
CONFIRMED_MAX: Final = 64
"""Maximum number of confirmations waiting to be applied. They accumulate if the disk stalls."""


class Staleness:
    """The staleness of one running replica. It is unknown at startup, as stored data may be old."""

    def __init__(self) -> None:
        self._as_of = -inf  # the applied state was up to date at this event loop time
        self._requested_at: dict[bytes, float] = {}  # context -> time of the request
        self._piggybacked: bytes | None = None  # the context of the pending piggybacked request
        self._refresh_at = -inf
        self._confirmed: list[tuple[Index, float]] = []  # (read index, time), not yet applied

    def age(self, now: float) -> float:
        """Return an upper bound on the applied state's age in seconds, or infinity if unknown."""
        return (now - self._as_of) / (1 - RATE_DRIFT)

    def is_refresh_due(self, now: float) -> bool:
        """Return whether it is time for the next piggybacked request."""
        return self._piggybacked is None and now >= self._refresh_at

    def record_request(self, context: bytes, now: float, *, piggybacked: bool = False) -> None:
        """Record a read index request. Call this before the request is sent."""
        self._requested_at[context] = now
        if piggybacked:
            self._piggybacked = context
            self._refresh_at = now + REFRESH_SECONDS

    def record_result(self, read: ReadState, applied: Index) -> None:
        """Record the result of a request. Index 0 is a rejection."""
        if read.context == self._piggybacked:
            self._piggybacked = None
        requested_at = self._requested_at.pop(read.context, None)
        if requested_at is None or read.index == 0:
            return
        if read.index <= applied:
            self._as_of = max(self._as_of, requested_at)
        else:
            self._confirmed.append((read.index, requested_at))
            if len(self._confirmed) > CONFIRMED_MAX:
                del self._confirmed[::2]  # safe to thin out: later confirmations supersede these

    def on_applied(self, index: Index) -> None:
        """Record that the state machine has applied all entries up to `index`."""
        if self._confirmed:
            waiting = []
            for needed, requested_at in self._confirmed:
                if needed <= index:
                    self._as_of = max(self._as_of, requested_at)
                else:
                    waiting.append((needed, requested_at))
            self._confirmed = waiting
