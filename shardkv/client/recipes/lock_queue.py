"""Who holds a lock, and how long its holder may be sure of that (pure).

A lock is a queue of *claims*: keys below `{name}/lock/`, one for each client that wants it. Each
has a ttl, and its client renews it. In one shard each new put gets a higher version. So the claim
with the lowest version is the first: it *holds* the lock, and nobody overtakes it. If a client dies
its claim ends, and the next one is the first.

**One holder at a time.** A claim holds once it was first. All claims with lower versions stood in
the log before it, and the list that follows shows those that are left. Later ones have higher
versions. So two claims cannot both have been first while both exist.

**How long a holder is sure.** It counts from when it *sent* the last renewal that was answered, by
a clock that runs while the machine sleeps. The claim is there for a whole ttl after that, by the
shard's clock, which never ends a key early. So for 3/4 of the ttl it is sure. After 9/10 the lock
is lost for good, and its holder is told: the rest is for two clocks that run differently, and for
the holder to stop, before the next one can have it.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from shardkv.errors import InvalidArgument
from shardkv.protocol.lists import Listed
from shardkv.types import Version

NAME_BYTES_MAX: Final = 1_024
VALUE_BYTES_MAX: Final = 4_096
_SURE: Final = 3 / 4
_LOST: Final = 9 / 10
"""Of a ttl, since the last renewal that was answered was sent."""


def claim_prefix(name: bytes) -> bytes:
    """What the keys of a lock's claims begin with: they share a shard, by their `{tag}`.

    Raises:
        InvalidArgument: The name is empty, too long, or begins with `}`.
    """
    if not 1 <= len(name) <= NAME_BYTES_MAX:
        raise InvalidArgument(f"lock name must be 1 to {NAME_BYTES_MAX} bytes, not {len(name)}")
    if name.startswith(b"}"):
        raise InvalidArgument("lock name must not start with }")
    start = name.find(b"{")
    has_tag = start >= 0 and name.find(b"}", start + 1) > start + 1
    return (name if has_tag else b"{" + name + b"}") + b"/lock/"


def queue(claims: Iterable[Listed]) -> list[Listed]:
    """The claims in their order: the first one holds the lock."""
    return sorted(claims, key=_version)


def _version(claim: Listed) -> Version:
    return claim.version


class ClaimValidity:
    """For how long a claim is there, as its owner knows.

    Args:
        ttl: Seconds.
        sent: When the put was sent that made it.

    Attributes:
        sent: When the last renewal was sent that was answered.
    """

    def __init__(self, ttl: float, sent: float) -> None:
        self._ttl = ttl
        self.sent = sent

    @property
    def sure_until(self) -> float:
        """Nobody else can hold the lock before."""
        return self.sent + _SURE * self._ttl

    def is_sure(self, now: float) -> bool:
        """Whether nobody else can hold the lock yet."""
        return now <= self.sure_until

    def is_lost(self, now: float) -> bool:
        """Whether it counts as lost: it stays so."""
        if self.left(now) <= 0:
            self.sent = -inf
        return self.sent == -inf

    def left(self, now: float) -> float:
        """Seconds until it counts as lost, if no renewal is answered."""
        return self.sent + _LOST * self._ttl - now

    def renewed(self, sent: float, now: float) -> None:
        """A renewal that was sent then has been answered: the claim is there."""
        if not self.is_lost(now):
            self.sent = max(self.sent, sent)

    def lose(self) -> None:
        """It is known to be gone."""
        self.sent = -inf
