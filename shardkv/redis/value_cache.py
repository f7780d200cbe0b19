"""A gateway's LRU cache of decoded values, which avoids reading them again.

A cached value is never trusted without validation. A reply is sent only after the leader has
confirmed that the key still has the cached version. The cache holds no TTLs, because a TTL can
change without a new version.
"""

from collections import OrderedDict
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple
from zlib import crc32

from shardkv.common.limits import MIB
from shardkv.redis.data.rows import ReadRow
from shardkv.redis.data.structures import MemberCollection, Value
from shardkv.redis.data.tree import Leaf, Node
from shardkv.redis.data.values import Segment, is_segmented

CACHE_BYTES_MAX: Final = 64 * MIB
ENTRY_BYTES: Final = 1500
"""Estimated fixed memory overhead of a cached value."""
OBJECT_BYTES: Final = 48
"""Estimated memory overhead of a string, number or tuple in a decoded value."""
CHILD_BYTES: Final = 400
"""Estimated memory of a branch's reference to a child, without its pending changes."""
MEMBER_BYTES: Final = 128
"""Estimated memory overhead of a member in the dictionary of a small collection."""
LARGE_KEYS_MAX: Final = 8_192
"""Maximum number of large keys that are remembered. The least recently seen one is dropped."""


class CacheEntry(NamedTuple):
    """A cached row."""

    row: ReadRow
    size: int
    """The estimated memory that the row occupies."""


class LargeKeys:
    """The keys at which a gateway has last seen a large collection.

    `DEL` and `SET` do not read a key, so they cannot tell that they orphan its segments. For these
    keys, they read the head first and delete the segments too. This is only a hint: a stale entry
    costs one read, and a missing one leaves the segments to the periodic sweep (`segment_gc.py`).
    """

    def __init__(self) -> None:
        self._checksums: OrderedDict[int, None] = OrderedDict()

    def __contains__(self, name: bytes) -> bool:
        return bool(self._checksums) and crc32(name) in self._checksums

    def update(self, name: bytes, data: bytes | None) -> None:
        """Record the value that a key has now, or None if it does not exist."""
        if self._checksums:
            self._checksums.pop(crc32(name), None)
        if is_segmented(data):
            self._checksums[crc32(name)] = None
            if len(self._checksums) > LARGE_KEYS_MAX:
                self._checksums.popitem(last=False)


class ValueCache:
    """The most recently used values, by store key.

    Attributes:
        large: The keys that held large collections, including those that are not cached.
    """

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self.large = LargeKeys()
        self._bytes_max = bytes_max
        self._bytes = 0
        self._entries: OrderedDict[bytes, CacheEntry] = OrderedDict()

    def resize(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        while self._bytes > bytes_max:
            self.pop(next(iter(self._entries)))

    def get(self, name: bytes) -> CacheEntry | None:
        """Return a key's entry, or None. The caller must not modify the value."""
        entry = self._entries.get(name)
        if entry is not None:
            self._entries.move_to_end(name)
        return entry

    def segment(self, name: bytes) -> ReadRow | None:
        """Return a cached segment. Segments are immutable, so they need no validation."""
        entry = self.get(name)
        return None if entry is None else entry.row

    def pop(self, name: bytes) -> CacheEntry | None:
        """Remove and return a key's entry, for a caller that may modify the value."""
        entry = self._entries.pop(name, None)
        if entry is not None:
            self._bytes -= entry.size
        return entry

    def put(self, name: bytes, row: ReadRow) -> None:
        """Cache a row whose decoded value matches its stored bytes."""
        assert row.value is not None and row.value.data is row.data and not row.value.effects
        self.pop(name)
        size = _estimate_memory(row.data or b"", row.value)
        self._entries[name] = CacheEntry(row._replace(ttl_ms=None), size)
        self._bytes += size
        self.resize(self._bytes_max)

    def put_all(self, rows: Mapping[bytes, ReadRow]) -> None:
        """Cache all rows that have an unmodified decoded value."""
        for name, row in rows.items():
            if row.value is not None and not row.value.effects:
                self.put(name, row)


def _estimate_memory(data: bytes, value: Value) -> int:
    """Estimate the bytes that a stored value and its decoded form occupy.

    The decoded form of short elements is many times their stored size, so this counts objects.
    """
    size = ENTRY_BYTES + 2 * len(data)
    if isinstance(value, Segment):
        return size if value.node is None else size + _overhead(value.node)
    if isinstance(value, MemberCollection) and not value.home:
        size += MEMBER_BYTES * len(value)
    return size + sum([_overhead(tree.root) for tree in value.trees])


def _overhead(node: Node) -> int:
    """Estimate the memory overhead of a node's objects, from a sample of its items."""
    if isinstance(node, Leaf):
        middle = slice(len(node) // 2, len(node) // 2 + 1)
        return OBJECT_BYTES * len(node) * _count_objects([*node.keys[middle], *node.values[middle]])
    buffers = [child.pending for child in node.children if child.pending]
    objects = _count_objects(list(islice(buffers[0].items(), 1))) if buffers else 0
    return CHILD_BYTES * len(node.children) + OBJECT_BYTES * objects * sum(map(len, buffers))


def _count_objects(items: Sequence[object]) -> int:
    return len(items) + sum([_count_objects(i) for i in items if isinstance(i, (tuple, list))])
