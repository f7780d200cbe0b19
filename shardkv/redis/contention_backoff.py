"""Backoff that prevents one gateway from starving others on a contended key.

A gateway that has a value cached only confirms its version before it commits. If it does so round
after round, any value that another gateway reads is stale before that gateway's commit arrives. The
other gateway would lose every conflict, and the winner would never notice.

After a number of consecutive commits, a gateway therefore leaves a gap that is long enough for
another gateway to read and commit. After losing a conflict, it leaves a gap after every commit.
Each unused gap doubles the number of commits before the next one. A gateway that misses all gaps
blocks the other writers for one attempt (`writer_block.py`).
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

STREAK_MAX: Final = 32
GAP_COMMITS: Final = 2.0
"""Length of a gap, as a multiple of the preceding commit's duration."""
GAP_SECONDS_MAX: Final = 0.25
"""Maximum length of a gap. The preceding commit may have waited for a leader election."""
KEYS_MAX: Final = 4_096


@dataclass(slots=True)
class _Streak:
    allowed: int = STREAK_MAX
    count: int = 0
    gap_until: float = 0.0


class ContentionBackoff:
    """Tracks consecutive commits per key and decides when to leave a gap.

    Args:
        clock: Returns the event loop's time in seconds.

    Attributes:
        commits: The number of successful commits.
        conflicts: The number of commits that failed with a conflict.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._streaks: OrderedDict[bytes, _Streak] = OrderedDict()
        self.commits = self.conflicts = 0

    def delay_for(self, names: Iterable[bytes]) -> float:
        """Return the seconds to wait before the next transaction on these keys."""
        streaks = [self._streaks[name] for name in names if name in self._streaks]
        gaps_until = [each.gap_until for each in streaks if each.count >= each.allowed]
        return max(max(gaps_until) - self._clock(), 0.0) if gaps_until else 0.0

    def record_commit(self, names: Iterable[bytes], started_at: float) -> None:
        """Record a successful commit to these keys whose attempt started at `started_at`."""
        self.commits += 1
        now = self._clock()
        for name in names:
            streak = self._streak(name)
            if streak.count >= streak.allowed:
                streak.allowed, streak.count = min(2 * streak.allowed, STREAK_MAX), 0
            elif started_at >= streak.gap_until:  # A gap occurred naturally.
                streak.count = 0
            streak.count += 1
            streak.gap_until = now + min(GAP_COMMITS * (now - started_at), GAP_SECONDS_MAX)

    def record_conflict(self, name: bytes) -> None:
        """Record that another client wrote this key first."""
        self.conflicts += 1
        streak = self._streak(name)
        streak.allowed, streak.count = 1, 0

    def _streak(self, name: bytes) -> _Streak:
        streak = self._streaks.setdefault(name, _Streak())
        self._streaks.move_to_end(name)
        if len(self._streaks) > KEYS_MAX:
            self._streaks.popitem(last=False)
        return streak
