"""Fairness between transactions that read a range and the writers of its keys.

Without it, either side can starve the other. A stream of writes makes every range check fail, and
overlapping range locks never leave a gap for a write. One rule prevents both:

**A request that has to wait keeps a reservation, and younger requests that conflict with it are
deferred.** Two requests conflict if one writes a key in a range that the other reads. A request has
to wait if it conflicts with a lock or with an older reservation. A transaction function whose check
has failed also reserves its ranges before it lists them again (`Reserve`).

*Nobody starves.* A request that is deferred holds no lock, so locks are released in bounded time.
The oldest reservation waits only for locks, and no conflicting one can be added. New requests are
younger, so each reservation becomes the oldest.

*Waits form no cycle.* A transaction that spans groups has a *ticket*, the time of its start on its
client's clock, and therefore has the same age in every group. Any other request waits in a single
group, where it ranks just behind the youngest ticket that it found there. A client whose clock is
behind gets older tickets than it deserves, which may delay others by that difference.

*No fixed time limits a slow client.* A reservation lapses when its owner stays away for longer than
its lease, because the owner may have crashed. If the owner does return, it keeps its age, and gets
a lease of twice its absence.

The state is only in the leader's memory. No safety property depends on it.
"""

from bisect import bisect_right
from collections.abc import Callable, Hashable, Sequence
from operator import itemgetter
from typing import Final, NamedTuple

from shardkv.common.limits import RESERVATION_SECONDS_MAX, RESERVED_RANGES_MAX
from shardkv.protocol.range_checks import Span

LEASE_SECONDS_MIN: Final = 0.5
"""This is more than twice the longest backoff of a client that is deferred."""
REMEMBERED_SECONDS: Final = 2 * RESERVATION_SECONDS_MAX
"""How long after its owner's last request a lapsed reservation still keeps its age."""
RESERVATIONS_MAX: Final = 1024
"""Further requests wait without a reservation until there is space."""
SWEEP_SECONDS: Final = 1.0
_END: Final = itemgetter(1)


class Request(NamedTuple):
    """What a request reads and writes."""

    owner: Hashable
    """Identifies the request across its retries."""
    ticket: int
    """0 if it has none."""
    reads: Sequence[Span]
    writes: Sequence[Span]


class _Reservation:
    __slots__ = ("is_granted", "lease", "rank", "reads", "seen_at", "ticket", "writes")

    def __init__(self, request: Request, rank: int, lease: float, now: float) -> None:
        self.ticket = request.ticket
        self.reads = _bounded(_merged(request.reads))
        self.writes = _bounded(_merged(request.writes))
        self.rank = rank
        self.lease = lease
        self.seen_at = now
        self.is_granted = False

    def is_active(self, now: float) -> bool:
        return now < self.seen_at + self.lease

    def conflicts_with(self, request: Request) -> bool:
        """The request's ranges must have been `_merged`."""
        return _overlap(self.reads, request.writes) or _overlap(self.writes, request.reads)


class Reservations:
    """The reservations of one group.

    Attributes:
        is_idle: Whether there are none, so that only a lock can make a request wait.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._all: dict[Hashable, _Reservation] = {}
        self._readers: dict[Hashable, _Reservation] = {}  # Only these can defer a plain write.
        self._swept_at = 0.0
        self.is_idle = True

    def admit(self, request: Request, *, meets_lock: bool) -> bool:
        """Return whether a request may proceed. If not, keep a reservation for it.

        An earlier reservation stays until `remove`, because the request may still meet a lock.
        """
        now = self._clock()
        self._sweep(now)
        rank = self._rank_of(request, now)
        must_wait = meets_lock or self._is_behind(request, rank, now)
        if must_wait or request.owner in self._all:
            self._keep(request, rank, LEASE_SECONDS_MIN, now)
        return not must_wait

    def is_free(self, key: bytes, owner: Hashable) -> bool:
        """Return whether no reservation would defer a write of the key, and change nothing."""
        now, request = self._clock(), Request(owner, 0, (), (key_span(key),))
        return not self._is_behind(request, self._rank_of(request, now), now)

    def reserve(self, request: Request, lease: float) -> bool | None:
        """Keep a reservation until `release`, and return whether it is now the oldest.

        Returns:
            None instead of True if it already was, so that no write can have passed it since.
        """
        now = self._clock()
        self._sweep(now)
        rank = self._rank_of(request, now)
        before = self._all.get(request.owner)
        reservation = self._keep(request, rank, lease, now)
        if self._is_behind(request, rank, now):
            return False
        reservation.is_granted = True
        is_renewal = (
            before is not None
            and before.is_granted
            and before.is_active(now)
            and before.reads == reservation.reads
        )
        return None if is_renewal else True

    def release(self, ticket: int) -> None:
        """End all reservations of a transaction."""
        for owner in [owner for owner, each in self._readers.items() if each.ticket == ticket]:
            self.remove(owner)

    def remove(self, owner: Hashable) -> None:
        if self._all.pop(owner, None) is not None:
            self._readers.pop(owner, None)
            self.is_idle = not self._all

    def _rank_of(self, request: Request, now: float) -> int:
        """Return a request's place in the order. Ranks of tickets are even, and the others odd."""
        if request.ticket:
            return 2 * request.ticket
        tickets = [each.ticket for each in self._readers.values() if each.is_active(now)]
        rank = 2 * max(tickets, default=0) + 1
        # The minimum also keeps a client whose clock is ahead from leaving a write behind forever.
        before = self._all.get(request.owner)
        return rank if before is None else min(rank, before.rank)

    def _is_behind(self, request: Request, rank: int, now: float) -> bool:
        request = request._replace(reads=_merged(request.reads), writes=_merged(request.writes))
        return any(
            each.rank < rank and each.is_active(now) and each.conflicts_with(request)
            for each in (self._all if request.reads else self._readers).values()
        )

    def _keep(self, request: Request, rank: int, lease: float, now: float) -> _Reservation:
        before = self._all.get(request.owner)
        if before is not None:
            lease = max(lease, before.lease, 2 * (now - before.seen_at))
        lease = min(max(lease, LEASE_SECONDS_MIN), RESERVATION_SECONDS_MAX)
        reservation = _Reservation(request, rank, lease, now)
        self.remove(request.owner)
        if len(self._all) < RESERVATIONS_MAX:
            self._all[request.owner] = reservation
            if request.reads:
                self._readers[request.owner] = reservation
            self.is_idle = False
        return reservation

    def _sweep(self, now: float) -> None:
        """Forget the owners that have long been absent, or any that lapsed if there is no space."""
        if now < self._swept_at + SWEEP_SECONDS:
            return
        self._swept_at = now
        is_full = len(self._all) >= RESERVATIONS_MAX
        for owner, each in list(self._all.items()):
            if now > each.seen_at + REMEMBERED_SECONDS or (is_full and not each.is_active(now)):
                self.remove(owner)


def key_span(key: bytes) -> Span:
    """Return the range that holds only this key."""
    return key, key + b"\0"


def _merged(spans: Sequence[Span]) -> list[Span]:
    """Return the same keys as ranges that are sorted, disjoint and not empty."""
    merged: list[Span] = []
    for lo, hi in sorted(spans):
        if merged and lo <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], hi)
        elif lo < hi:
            merged.append((lo, hi))
    return merged


def _overlap(some: Sequence[Span], others: Sequence[Span]) -> bool:
    """Return whether two results of `_merged` share a key.

    A request is compared with up to `RESERVATIONS_MAX` others, so trying all pairs of their ranges
    would stall the event loop.
    """
    at = other_at = 0
    while at < len(some) and other_at < len(others):
        (lo, hi), (start, end) = some[at], others[other_at]
        if hi <= start:
            at = bisect_right(some, start, at, key=_END)
        elif end <= lo:
            other_at = bisect_right(others, lo, other_at, key=_END)
        else:
            return True
    return False


def _bounded(spans: Sequence[Span]) -> Sequence[Span]:
    """Return the ranges, or a single one that contains them if there are too many."""
    if len(spans) <= RESERVED_RANGES_MAX:
        return spans
    return [(min([lo for lo, _ in spans]), max([hi for _, hi in spans]))]
