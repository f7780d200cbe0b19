"""Detects a flood of connections, and decides how much of it the kernel should ignore.

Accepting and closing a connection costs over a tenth as much as serving a request. At four times
the capacity and with three tries, that alone would take the whole CPU. A listener that cannot keep
up therefore *throttles* the addresses whose connections it drops. Time is passed in.
"""

from collections import Counter, deque
from math import inf
from typing import Final

from labrpc.system.syn_filter import ADDRESSES_MAX

FLOOD_DROPS: Final = 16
FLOOD_SECONDS: Final = 1.0
"""The port is flooded while `FLOOD_DROPS` connections were abandoned or displaced in this time."""
ROUND_SECONDS: Final = 0.25
"""The interval at which throttling is adjusted."""
BEHIND_SECONDS: Final = 0.1
"""A listener is behind if it has failed to empty its listen queue for this long."""
CATCH_UP_SECONDS: Final = 2.5
"""If a listener stays behind for this long, throttling misses the flood."""
FIRST_SHARE: Final = 1 / 32
SHARE_MIN: Final = 1 / 256
SURPLUS_PER_SECOND: Final = 50
"""Throttling lets at least this many more connections pass than the server takes."""
HEAVY_DROPS: Final = 8
HEAVY_SHARE: Final = 0.1
"""An address is throttled only after this many drops, and this share of the heaviest one's.

The few timeouts of a light client must not suffice, however long the flood lasts.
"""


class FloodState:
    """The state of one listener.

    Attributes:
        share: The share of the attempts of `heavy_addresses` that should pass; 1 unless throttling.
        accepted: Connections accepted in this round. The listener maintains it and `served`.
        served: Connections given to the server in this round.
        is_overrun: Whether throttling has proved insufficient for this flood.
        is_behind: Whether the listener fails to keep up with the new connections.
    """

    def __init__(self, now: float) -> None:
        self.is_flooded = self.is_behind = self.is_overrun = False
        self.share = 1.0
        self.accepted = self.served = 0
        self._backlog_since = inf
        self._round_started_at = now
        self._dropped_at = deque([-inf] * FLOOD_DROPS, FLOOD_DROPS)
        self._drops: Counter[str] = Counter()

    @property
    def is_catching_up(self) -> bool:
        """Whether the listen queue still holds the attempts from before the throttling."""
        return self.share < 1 and self.is_behind and not self.is_overrun

    def record_drop(self, address: str, now: float) -> None:
        """Record a connection that was abandoned, or for which there was no space."""
        if not self.is_flooded and now - self._dropped_at[-1] > FLOOD_SECONDS:
            self._drops.clear()
        elif len(self._drops) >= 4 * ADDRESSES_MAX:
            self._drops = Counter(dict(self._drops.most_common(ADDRESSES_MAX)))
        self._dropped_at.append(now)
        if address:  # The address of a connection that has been reset may be unknown.
            self._drops[address] += 1

    def heavy_addresses(self) -> list[str]:
        """Return the addresses to throttle."""
        heaviest = self._drops.most_common(ADDRESSES_MAX if self.share < 1 else 0)
        drops_min = max(HEAVY_DROPS, HEAVY_SHARE * heaviest[0][1]) if heaviest else inf
        return [address for address, drops in heaviest if drops >= drops_min]

    def record_backlog(self, has_backlog: bool, now: float) -> None:
        """Record whether the listener has just left connections in its listen queue."""
        self._backlog_since = min(self._backlog_since, now) if has_backlog else inf
        self.is_behind = now - self._backlog_since >= BEHIND_SECONDS

    def update(self, now: float) -> bool:
        """Update the state, and return whether the throttling may have changed."""
        seconds = now - self._round_started_at
        if self.share == 1:
            self.is_flooded = now - self._dropped_at[0] < FLOOD_SECONDS
            if not (self.is_flooded and self.is_behind):
                return False
            self.share = FIRST_SHARE
            self._backlog_since = now - BEHIND_SECONDS
        elif seconds < ROUND_SECONDS:
            return False
        else:
            wanted = 2 * self.served + SURPLUS_PER_SECOND * seconds
            factor_max = 1 if self.is_behind else 4
            factor = min(max(wanted / max(self.accepted, 1), 0.5), factor_max)
            self.share = min(max(self.share * factor, SHARE_MIN), 1.0)
            is_stuck = now - self._backlog_since >= CATCH_UP_SECONDS
            self.is_overrun = self.share < 1 and (self.is_overrun or is_stuck)
        self._round_started_at = now
        self.accepted = self.served = 0
        return True
