"""Values that a gateway has at hand, so that it need not read them again.

They are never taken for true by themselves. An answer goes out once the leader has said that the
key still has this version, or has taken writes on the condition that it has.
"""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Final, NamedTuple

from shardkv.limits import MIB
from shardkv.redis.data.rows import ReadRow

CACHE_BYTES_MAX: Final = 64 * MIB
OBJECT_BYTES: Final = 500
"""What a value takes in memory, however small, ..."""
WEIGHT: Final = 4
"""... and how many times its bytes in the store."""
FRESH_SECONDS: Final = 0.1
"""So long after a look at a key nobody asks again when it ends. Another gateway may say that in the
meantime, which is no new version: a write might then be to a key that is over, and end with it."""


class CacheEntry(NamedTuple):
    """A row, and when the store said last how long it lives, in seconds since 1970."""

    row: ReadRow
    asked: float


class ValueCache:
    """The values used last, by their names in the store."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._known: OrderedDict[bytes, CacheEntry] = OrderedDict()

    def resize(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        while self._bytes > bytes_max:
            self.take(next(iter(self._known)))

    def look(self, name: bytes) -> CacheEntry | None:
        """What is known of a key. Its value must not be changed."""
        known = self._known.get(name)
        if known is not None:
            self._known.move_to_end(name)
        return known

    def piece(self, name: bytes) -> ReadRow | None:
        """A piece of a list. Those never change, so nobody need be asked."""
        known = self.look(name)
        return None if known is None else known.row

    def take(self, name: bytes) -> CacheEntry | None:
        """The same for somebody who may change the value: it is forgotten here."""
        known = self._known.pop(name, None)
        if known is not None:
            self._bytes -= _weight(known)
        return known

    def keep(self, name: bytes, row: ReadRow, asked: float) -> None:
        """Remember a row whose value is as it lies in the store."""
        assert row.value is not None and row.value.data is row.data and not row.value.effects
        self.take(name)
        known = self._known[name] = CacheEntry(row, asked)
        self._bytes += _weight(known)
        while self._bytes > self._bytes_max:
            self.take(next(iter(self._known)))

    def keep_all(self, rows: Mapping[bytes, ReadRow], asked: float) -> None:
        """The same for all rows that have such a value."""
        for name, row in rows.items():
            if row.value is not None and not row.value.effects:
                self.keep(name, row, asked)


def _weight(known: CacheEntry) -> int:
    return OBJECT_BYTES + WEIGHT * len(known.row.data or b"")
