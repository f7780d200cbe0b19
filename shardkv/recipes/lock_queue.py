"""The lock queue: which client holds a lock, and for how long it can rely on that.

A lock is a queue of *claims*: keys under `{name}/lock/`, one for each client that wants the lock.
Each claim has a TTL and is renewed by its client. Within a shard, every new put gets a higher
version, so the versions define a FIFO order and the claim with the lowest version *holds* the lock.
If a client dies, its claim expires and the next claim becomes the first. Clients in other
languages may name their claims freely, so any key there with a TTL is a claim. A key that has
neither a TTL nor the form that this client gives its claims is not in the queue.

**Mutual exclusion.** A claim holds the lock once it has been seen to be first. All claims with
lower versions precede it in the log, so a listing after the put shows those that still exist. Later
claims have higher versions. Two claims therefore cannot both have been first while both exist.

**Validity.** The holder measures time from when it *sent* the last acknowledged renewal, using a
clock that also runs while the machine is suspended. The claim exists for a full TTL after that by
the shard's clock, which never expires a key early. The holder is *sure* of the lock for 3/4 of the
TTL. After 9/10 of the TTL, the lock counts as permanently lost and the holder is notified. The
remainder allows for clock drift, and for the holder to stop before the next client can acquire the
lock.

This module performs no I/O.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from shardkv.errors import InvalidArgument
from shardkv.protocol.lists import ListEntry

NAME_BYTES_MAX: Final = 1_024
VALUE_BYTES_MAX: Final = 4_096
SURE_FRACTION: Final = 3 / 4
LOST_FRACTION: Final = 9 / 10
"""Fractions of the TTL, measured from when the last acknowledged renewal was sent."""


def claim_prefix(name: bytes) -> bytes:
    """Return the key prefix of a lock's claims. Its `{tag}` puts them all in one shard.

    Raises:
        InvalidArgument: The name is empty, is too long or starts with `}`.
    """
    if not 1 <= len(name) <= NAME_BYTES_MAX:
        raise InvalidArgument(f"lock name must be 1 to {NAME_BYTES_MAX} bytes, not {len(name)}")
    if name.startswith(b"}"):
        raise InvalidArgument("lock name must not start with }")
    start = name.find(b"{")
    has_tag = start >= 0 and name.find(b"}", start + 1) > start + 1
    return (name if has_tag else b"{" + name + b"}") + b"/lock/"


def sort_claims(claims: Iterable[ListEntry]) -> list[ListEntry]:
    """Return the claims in queue order. The first one holds the lock."""
    return sorted(claims, key=lambda claim: claim.version)


class ClaimValidity:
    """The owner's view of how long its claim remains valid.

    Args:
        ttl: The claim's TTL in seconds.
        sent: When the put that created the claim was sent.

    Attributes:
        sent: When the last acknowledged renewal was sent.
    """

    def __init__(self, ttl: float, sent: float) -> None:
        self._ttl = ttl
        self.sent = sent

    @property
    def sure_until(self) -> float:
        """The time until which no other client can hold the lock."""
        return self.sent + SURE_FRACTION * self._ttl

    def is_sure(self, now: float) -> bool:
        """Return whether it is still certain that no other client can hold the lock."""
        return now <= self.sure_until

    def is_lost(self, now: float) -> bool:
        """Return whether the claim counts as lost. Once lost, it stays lost."""
        if self.remaining(now) <= 0:
            self.sent = -inf
        return self.sent == -inf

    def remaining(self, now: float) -> float:
        """Return the seconds until the claim counts as lost unless a renewal is acknowledged."""
        return self.sent + LOST_FRACTION * self._ttl - now

    def record_renewal(self, sent: float, now: float) -> None:
        """Record the acknowledgment of a renewal that was sent at time `sent`."""
        if not self.is_lost(now):
            self.sent = max(self.sent, sent)

    def mark_lost(self) -> None:
        """Mark the claim as lost."""
        self.sent = -inf
