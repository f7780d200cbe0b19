"""Decides which listed rows an export contains, in any format, and counts the others."""

from collections import Counter

from shardkv.client.interchange.omissions import Omission, omission_of
from shardkv.client.interchange.redis_segments import home_of_key, parse_head
from shardkv.client.stores import RowClassifier
from shardkv.protocol.lists import ListEntry


class ExportFilter:
    """The filter of one export.

    A listed segment is never exported, because it may be older or newer than the listed head. A
    format that can hold large collections reads the segments that the head refers to instead.

    Attributes:
        skipped_ttl: The number of keys that were left out because of their TTL.
    """

    def __init__(self, store: RowClassifier, *, keep_ttl: bool) -> None:
        self._store = store
        self._keep_ttl = keep_ttl
        self.skipped_ttl = 0
        self._omitted: Counter[Omission] = Counter()
        self._homes_with_head: set[bytes] = set()
        self._rows_by_home: Counter[bytes] = Counter()

    async def admits(self, row: ListEntry, ttl: float | None) -> bool:
        """Return whether to export a listed row."""
        key, value = row.key, row.value
        assert value is not None, "exported rows must include values"
        home = key if key in self._homes_with_head else None
        if home := home or await collection_home(self._store, key, value):
            self._rows_by_home[home] += 1
            return False
        if (head := parse_head(value)) is not None:
            self._homes_with_head.add(head.home)
        if not self.admits_ttl(ttl):
            return False
        if (why := omission_of(key, value, ttl)) is not None:
            self.omit(why)
        return why is None

    def admits_ttl(self, ttl: float | None) -> bool:
        """Return whether to export a key with this TTL.

        No format can express a TTL of zero. The store reports one for a key that is due but may
        still be renewed, so that key is counted like any other that is left out.
        """
        is_admitted = ttl is None or (self._keep_ttl and ttl > 0)
        if not is_admitted:
            self.skipped_ttl += 1
        return is_admitted

    def omit(self, why: Omission, count: int = 1) -> None:
        """Count rows that the caller leaves out."""
        self._omitted[why] += count

    def omitted(self) -> Counter[Omission]:
        """Return the counts of the finished export."""
        homes = self._rows_by_home.keys() - self._homes_with_head
        loose = sum(self._rows_by_home[home] for home in homes)
        return self._omitted + Counter({Omission.SEGMENTS: loose})


async def collection_home(store: RowClassifier, key: bytes, value: bytes) -> bytes | None:
    """Return the home if a stored row is a segment or a home, rather than only named like one."""
    home = home_of_key(key)
    return home if home is not None and await store._internals.is_internal(key, value) else None
