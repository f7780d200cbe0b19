"""Decides when a database is flushed, surveyed and compacted. The caller passes in the time."""

from collections.abc import Sequence
from math import inf
from typing import Final

from raft.disk.dead_space import SizedRange
from shardkv.common.limits import MIB

CHECK_SECONDS: Final = 10.0
QUIET_BYTES: Final = 64 * 1024
"""A database is quiet if less than this was written between two checks."""
WAL_BYTES_MIN: Final = 4 * MIB
"""A quiet database is flushed after this much was written. A busy one flushes by itself."""
OBSOLETE_BYTES_MIN: Final = MIB
OBSOLETE_SECONDS: Final = 60.0
"""A busy database is flushed at most this often to delete obsolete large-value files."""
DEAD_SHARE_MIN: Final = 1 / 3
"""A piece is compacted if this much of it is dead, so at most two bytes are written to free one."""
DEAD_BYTES_MIN: Final = 2 * MIB
"""Nothing is compacted unless those pieces have this much dead space together."""
SURVEY_SHARE: Final = 0.01
"""The fraction of one core that surveys may use."""
COMPACTION_SHARE: Final = 0.05
"""The fraction of the time that compactions may run if new dead space keeps appearing."""
PAUSE_SECONDS_MAX: Final = 600.0
"""The longest pause that those two fractions can impose."""
POSTPONE_SECONDS_MAX: Final = 300.0
"""The longest time for which a move or debt can postpone a survey and its compactions."""
FUTILE_SHARE: Final = 0.25
"""A compaction was futile if it freed less than this fraction of the estimate."""
BACKOFF_SECONDS: Final = CHECK_SECONDS
"""The first backoff is short, because a compaction also looks futile if LevelDB was faster."""
BACKOFF_SECONDS_MAX: Final = 7 * 24 * 3600.0
WASTE_SECONDS_MIN: Final = 0.05
WASTE_SECONDS_MAX: Final = 2.0
"""The bounds on the CPU time that slow scans must waste before their ranges are measured."""
WASTE_SHARE: Final = 0.5
"""After such a compaction, scans must waste this fraction of its duration before the next one."""


class CompactionPolicy:
    """The schedule of one database. Call `observe` at every check, before the other methods."""

    def __init__(self) -> None:
        self._written = 0
        self.is_quiet = False
        self._flushed_written = 0
        self._flushed_at = -inf
        self._changed = True  # an earlier process may have left dead space
        self._survey_from = -inf
        self._postponed_at = inf  # since when the next survey has been postponed
        self._futile_bytes = 0
        self._futile_until = -inf
        self._held_back = False  # whether the backoff prevented a compaction
        self._backoff = BACKOFF_SECONDS
        self._wasted = 0.0
        self._waste_max = WASTE_SECONDS_MIN

    def observe(self, written: int) -> None:
        """Record the total number of bytes written to the database."""
        self.is_quiet = written - self._written < QUIET_BYTES
        self._changed = self._changed or written != self._written
        self._written = written

    def should_flush(self, now: float, obsolete_bytes: int) -> bool:
        """Return whether a flush would free enough space in the WAL or in large-value files."""
        if obsolete_bytes >= OBSOLETE_BYTES_MIN:
            return self.is_quiet or now >= self._flushed_at + OBSOLETE_SECONDS
        return self.is_quiet and self._written - self._flushed_written >= WAL_BYTES_MIN

    def record_flush(self, now: float) -> None:
        """Record a flush. It may have moved dead rows from the WAL into a table."""
        self._flushed_written = self._written
        self._flushed_at = now
        self._changed = True

    def should_survey(self, now: float, *, postpone: bool = False) -> bool:
        """Return whether the dead space may have changed and may be measured again.

        Args:
            postpone: Whether to wait, for at most `POSTPONE_SECONDS_MAX`. While shards are leaving,
                a compaction would also rewrite rows that are about to be deleted.
        """
        if not postpone:
            self._postponed_at = inf
        else:
            self._postponed_at = min(self._postponed_at, now)
            if now < self._postponed_at + POSTPONE_SECONDS_MAX:
                return False
        is_due = self._changed or (self._held_back and now >= self._futile_until)
        return is_due and now >= self._survey_from

    def choose_pieces(
        self, now: float, pieces: Sequence[SizedRange], cpu_seconds: float
    ) -> list[SizedRange]:
        """Record a survey, and return the pieces to compact, with the least live data first."""
        self._changed = self._held_back = False
        self._postponed_at = inf
        self._delay_survey(now, cpu_seconds / SURVEY_SHARE)
        chosen = [one for one in pieces if one.dead and one.dead >= one.size * DEAD_SHARE_MIN]
        dead = sum(piece.dead for piece in chosen)
        if dead < DEAD_BYTES_MIN:
            self._futile_until, self._backoff = -inf, BACKOFF_SECONDS  # the estimates are sound
            return []
        if now < self._futile_until and dead < 2 * self._futile_bytes:
            self._held_back = True
            return []
        return sorted(chosen, key=lambda piece: piece.size - piece.dead)

    def record_deferral(self) -> None:
        """Record that chosen pieces were left, so that they are retried even without writes."""
        self._changed = True

    def record_compaction(self, now: float, seconds: float, expected: int, freed: int) -> None:
        """Record a compaction.

        An estimate can be wrong, for example after a change of the `compression` setting. To avoid
        rewriting the same tables again and again, a futile compaction is repeated only after an
        exponential backoff, or when the estimate has doubled.
        """
        self._delay_survey(now, seconds / COMPACTION_SHARE)
        if freed < expected * FUTILE_SHARE:
            self._futile_bytes, self._futile_until = expected, now + self._backoff
            self._backoff = min(4 * self._backoff, BACKOFF_SECONDS_MAX)
        else:
            self._futile_until, self._backoff = -inf, BACKOFF_SECONDS

    def record_slow_scan(self, seconds: float) -> bool:
        """Record a scan's excess CPU time, and return whether to examine the slow ranges now."""
        self._wasted += seconds
        return self._wasted >= self._waste_max

    def record_cleanup(self, seconds: float | None) -> None:
        """Record how long a slow scan's pieces took to compact, or None if none was compacted."""
        limit = 2 * self._waste_max if seconds is None else seconds * WASTE_SHARE
        self._wasted, self._waste_max = 0.0, min(max(limit, WASTE_SECONDS_MIN), WASTE_SECONDS_MAX)

    def _delay_survey(self, now: float, seconds: float) -> None:
        self._survey_from = max(self._survey_from, now + min(seconds, PAUSE_SECONDS_MAX))
