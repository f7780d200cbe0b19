"""A gateway's LRU cache of decoded values, which avoids reading them again.

A cached value is never trusted without validation. A reply is sent only after the leader has
confirmed that the key still has the cached version, or has accepted writes that are conditional on
that version.
"""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Final, NamedTuple

from shardkv.limits import MIB
from shardkv.redis.data.rows import ReadRow
from shardkv.redis.data.tree import Leaf
from shardkv.redis.data.values import Segment

CACHE_BYTES_MAX: Final = 64 * MIB
OBJECT_BYTES: Final = 500
"""Estimated fixed memory overhead of a cached value."""
WEIGHT: Final = 4
"""Estimated bytes of memory per stored byte of a cached value."""
ITEM_BYTES: Final = 100
"""Estimated memory overhead of an item in a cached leaf."""
FRESH_SECONDS: Final = 0.1
"""How long a cached expiry time is trusted without querying the leader again.

Another gateway can change the TTL during this time, which does not change the version. A write
could then go to a key that is already due to expire, and expire with it.
"""


class CacheEntry(NamedTuple):
    """A cached row, and when its TTL was last read from the store, in seconds since the epoch."""

    row: ReadRow
    asked: float


class ValueCache:
    """The most recently used values, by store key."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._known: OrderedDict[bytes, CacheEntry] = OrderedDict()

    def resize(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        while self._bytes > bytes_max:
            self.take(next(iter(self._known)))

    def look(self, name: bytes) -> CacheEntry | None:
        """Return a key's entry, or None. The caller must not modify the value."""
        known = self._known.get(name)
        if known is not None:
            self._known.move_to_end(name)
        return known

    def segment(self, name: bytes) -> ReadRow | None:
        """Return a cached segment. Segments are immutable, so they need no validation."""
        known = self.look(name)
        return None if known is None else known.row

    def take(self, name: bytes) -> CacheEntry | None:
        """Remove and return a key's entry, for a caller that may modify the value."""
        known = self._known.pop(name, None)
        if known is not None:
            self._bytes -= _weight(known)
        return known

    def keep(self, name: bytes, row: ReadRow, asked: float) -> None:
        """Cache a row whose decoded value matches its stored bytes."""
        assert row.value is not None and row.value.data is row.data and not row.value.effects
        self.take(name)
        known = self._known[name] = CacheEntry(row, asked)
        self._bytes += _weight(known)
        while self._bytes > self._bytes_max:
            self.take(next(iter(self._known)))

    def keep_all(self, rows: Mapping[bytes, ReadRow], asked: float) -> None:
        """Cache all rows that have an unmodified decoded value."""
        for name, row in rows.items():
            if row.value is not None and not row.value.effects:
                self.keep(name, row, asked)


def _weight(known: CacheEntry) -> int:
    size, value = len(known.row.data or b""), known.row.value
    if isinstance(value, Segment) and isinstance(value.node, Leaf):
        return OBJECT_BYTES + 2 * size + ITEM_BYTES * len(value.node)
    return OBJECT_BYTES + WEIGHT * size
