"""Decides from the misses of a key index which ranges are worth indexing."""

from enum import Enum, auto
from typing import Final, NamedTuple

from shardkv.group.server.key_index.budget import KeyIndexLimits

HISTORY_MAX: Final = 256
"""The number of recent ranges that are remembered."""
CURSORS_MAX: Final = 32
"""The number of concurrent paging scans that are recognized."""
KEYS_PER_MISS: Final = 512
"""Indexing this many keys takes about as long as one listing without the index."""


class Query(NamedTuple):
    """The arguments of a lookup."""

    start: bytes
    end: bytes
    reverse: bool
    count_max: int


class Pattern(Enum):
    """An access pattern that an index speeds up."""

    REPEATED = auto()  # one range, such as a lock queue
    SCATTERED = auto()  # many different ranges


class Demand:
    """The recent misses of one index."""

    def __init__(self, limits: KeyIndexLimits) -> None:
        self._limits = limits
        self._repeats: dict[Query, int] = {}
        self._cursors: dict[tuple[bytes, bool], bytes] = {}  # by far bound and direction
        self._scattered = 0

    def record(self, query: Query, is_queue: bool) -> Pattern | None:
        """Record a miss, and return the pattern that justifies a scan for it, if any."""
        repeats = self._repeats[query] = self._repeats.pop(query, 0) + 1
        if len(self._repeats) > HISTORY_MAX:
            del self._repeats[next(iter(self._repeats))]
        if repeats >= (self._limits.queue_misses if is_queue else self._limits.repeated_misses):
            return Pattern.REPEATED
        if is_queue or self._is_next_page(query) or repeats > 1:
            return None
        self._scattered += 1
        return Pattern.SCATTERED if self._scattered >= self._limits.scattered_misses else None

    def charge(self, query: Query, keys: int) -> None:
        """Record that `keys` keys were indexed for a miss. Further scans need further misses."""
        self._repeats.pop(query, None)
        self._scattered = max(0, self._scattered - keys // KEYS_PER_MISS)

    def _is_next_page(self, query: Query) -> bool:
        """Return whether a query continues a paging scan, which reads each key only once."""
        start, end, reverse, _ = query
        cursor, far_bound = (end, start) if reverse else (start, end)
        previous = self._cursors.pop((far_bound, reverse), None)
        self._cursors[far_bound, reverse] = cursor
        if len(self._cursors) > CURSORS_MAX:
            del self._cursors[next(iter(self._cursors))]
        return previous is not None and (cursor <= previous if reverse else cursor >= previous)
