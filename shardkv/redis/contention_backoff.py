"""Leaves other gateways a gap at a key that many want (pure).

A gateway that remembers a value commits without reading it. While it does so round after round,
whatever another one reads is out of date before its commit arrives: it would lose for ever. And the
winner never hears of it. So after some commits in a row a gateway waits for as long as another one
needs to read and commit. After a lost race it does so after each commit. Each gap that nobody used
doubles the commits between two gaps. Who misses them all knocks: `CommandExecutor._bump_version`.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

IN_A_ROW_MAX: Final = 32
GAP_COMMITS: Final = 2.0
"""A gap lasts so many times as long as the commit before it took, ..."""
GAP_SECONDS_MAX: Final = 0.25
"""... but no longer than this: that commit may have waited for an election."""
KEYS_MAX: Final = 4_096


@dataclass(slots=True)
class _Streak:
    allowed: int = IN_A_ROW_MAX
    count: int = 0
    gap_ends: float = 0.0


class ContentionBackoff:
    """
    Args:
        clock: Loop seconds.

    Attributes:
        commits, races_lost: How many there were.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._streaks: OrderedDict[bytes, _Streak] = OrderedDict()
        self.commits = self.races_lost = 0

    def pause(self, names: Iterable[bytes]) -> float:
        """Seconds to wait before the next transaction on these keys."""
        streaks = [self._streaks[name] for name in names if name in self._streaks]
        ends = [each.gap_ends for each in streaks if each.count >= each.allowed]
        return max(max(ends) - self._clock(), 0.0) if ends else 0.0

    def won(self, names: Iterable[bytes], begun: float) -> None:
        """A commit that left at `begun` has written these keys."""
        self.commits += 1
        now = self._clock()
        for name in names:
            streak = self._streak(name)
            if streak.count >= streak.allowed:
                streak.allowed, streak.count = min(2 * streak.allowed, IN_A_ROW_MAX), 0
            elif begun >= streak.gap_ends:  # there was a gap by itself
                streak.count = 0
            streak.count += 1
            streak.gap_ends = now + min(GAP_COMMITS * (now - begun), GAP_SECONDS_MAX)

    def lost(self, name: bytes) -> None:
        """Somebody else was faster at this key."""
        self.races_lost += 1
        streak = self._streak(name)
        streak.allowed, streak.count = 1, 0

    def _streak(self, name: bytes) -> _Streak:
        streak = self._streaks.setdefault(name, _Streak())
        self._streaks.move_to_end(name)
        if len(self._streaks) > KEYS_MAX:
            self._streaks.popitem(last=False)
        return streak
