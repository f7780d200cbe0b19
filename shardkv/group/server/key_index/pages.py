"""A compact sorted set of keys that knows in which ranges it is complete.

The key space is divided into consecutive ranges. Each is a *page*, which holds all keys of its
range in one msgpack array, or a *gap*, whose keys are unknown. A key costs about 7 bytes more than
its length, instead of 50 as an object, and there are few objects to free.

One thread may change the set while others call `keys`. They are coordinated by a sequence lock: the
version is odd during a change, and a reader rejects its result unless it saw one even version.
"""

from bisect import bisect_left, bisect_right
from typing import Final

from msgpack import Packer, unpackb

from raft.disk.range_heads import Range
from shardkv.common.limits import KEY_BYTES_MAX

KEYS_END: Final = b"\xff" * (KEY_BYTES_MAX + 1)
"""An upper bound on all keys."""
PAGE_OVERHEAD_BYTES: Final = 112
"""The headers, padding and list slots of a page and its lower bound."""


class KeyPages:
    """The pages and gaps of one index. Initially, the whole key space is a gap.

    Args:
        page_keys: The number of keys in a new page. A page is split at twice as many.
    """

    def __init__(self, page_keys: int) -> None:
        self._page_keys = page_keys
        # Page `i` covers `_bounds[i] <= key < _bounds[i + 1]`. Two gaps are never adjacent.
        self._bounds = [b"", KEYS_END]
        self._pages: list[bytes | None] = [None]
        self._version = 0
        self._pack = Packer(buf_size=1024).pack
        self.size = 0
        """The memory in use, in bytes."""

    def keys(self, start: bytes, end: bytes, reverse: bool, count_max: int) -> list[bytes] | None:
        """Return the first keys of a range, or None because of a gap or a concurrent change."""
        version = self._version
        try:
            found = self._read(start, end, reverse, count_max)
        except IndexError:
            if version == self._version and not version & 1:
                raise
            return None
        if version != self._version or version & 1 or isinstance(found, int):
            return None
        return found

    def first_gap(self, start: bytes, end: bytes, reverse: bool, count_max: int) -> Range | None:
        """Return the whole gap that keeps `keys` from answering, if there is one."""
        at = self._read(start, end, reverse, count_max)
        return (self._bounds[at], self._bounds[at + 1]) if isinstance(at, int) else None

    def _read(self, start: bytes, end: bytes, reverse: bool, count_max: int) -> list[bytes] | int:
        """Return the first keys of a range, or the position of the first gap among them."""
        bounds = self._bounds
        found: list[bytes] = []
        at = (bisect_left(bounds, end) if reverse else bisect_right(bounds, start)) - 1
        while (page := self._pages[at]) is not None:
            keys = unpackb(page)
            keys = keys[bisect_left(keys, start) : bisect_left(keys, end)]
            if reverse:
                found += keys[::-1]
                is_last = bounds[at] <= start
                at -= 1
            else:
                found += keys
                at += 1
                is_last = bounds[at] >= end
            if len(found) >= count_max:
                return found[:count_max]
            if is_last:
                return found
        return at

    def covered(self) -> list[Range]:
        """Return the ranges between the gaps."""
        ranges: list[Range] = []
        for at, page in enumerate(self._pages):
            if page is not None:
                start = ranges.pop()[0] if self._is_page(at - 1) else self._bounds[at]
                ranges.append((start, self._bounds[at + 1]))
        return ranges

    def cover(self, start: bytes, end: bytes, keys: list[bytes]) -> None:
        """Add a range that is within a gap, given all its keys in order."""
        at = bisect_right(self._bounds, start) - 1
        assert self._pages[at] is None, "the range must start in a gap"
        assert start < end <= self._bounds[at + 1], "the range must end in the same gap"
        entries = self._paginate(start, keys)
        if self._bounds[at] < start:
            entries.insert(0, (self._bounds[at], None))
        if end < self._bounds[at + 1]:
            entries.append((end, None))
        self._replace(at, at + 1, entries)

    def evict_near(self, key: bytes) -> None:
        """Turn the page of `key`, or else a page next to its gap, into a gap."""
        at = bisect_right(self._bounds, key) - 1
        first = last = next(filter(self._is_page, (at, at + 1, at - 1)), at)
        if first > 0 and self._pages[first - 1] is None:
            first -= 1
        if last + 1 < len(self._pages) and self._pages[last + 1] is None:
            last += 1
        self._replace(first, last + 1, [(self._bounds[first], None)])

    def update(self, key: bytes, exists: bool) -> bool:
        """Record a put or a delete. Return False if the key is in a gap."""
        at = bisect_right(self._bounds, key) - 1
        page = self._pages[at]
        if page is None:
            return False
        keys = unpackb(page)
        if not update_sorted(keys, key, exists):
            return True
        if len(keys) >= 2 * self._page_keys:
            self._replace(at, at + 1, self._paginate(self._bounds[at], keys))
        elif not keys and self._is_page(at - 1):  # Empty pages would slow reads, like tombstones.
            self._replace(at, at + 1, [])
        elif not keys and self._is_page(at + 1):
            self._replace(at, at + 2, [(self._bounds[at], self._pages[at + 1])])
        else:
            packed = self._pack(keys)
            self._version += 1
            self._pages[at] = packed
            self._version += 1
            self.size += len(packed) - len(page)
        return True

    def _is_page(self, at: int) -> bool:
        return 0 <= at < len(self._pages) and self._pages[at] is not None

    def _paginate(self, start: bytes, keys: list[bytes]) -> list[tuple[bytes, bytes | None]]:
        """Return the lower bounds and the pages of a range. An empty range has one page."""
        return [
            (keys[at] if at else start, self._pack(keys[at : at + self._page_keys]))
            for at in range(0, len(keys) or 1, self._page_keys)
        ]

    def _replace(self, first: int, stop: int, entries: list[tuple[bytes, bytes | None]]) -> None:
        """Replace consecutive pages or gaps with others, each given with its lower bound."""
        bounds = [bound for bound, _ in entries]
        pages = [page for _, page in entries]
        self.size += _size(bounds, pages) - _size(self._bounds[first:stop], self._pages[first:stop])
        self._version += 1
        self._bounds[first:stop] = bounds
        self._pages[first:stop] = pages
        self._version += 1


def update_sorted(keys: list[bytes], key: bytes, exists: bool) -> bool:
    """Add a key to a sorted list or remove it, and return whether the list changed."""
    at = bisect_left(keys, key)
    if exists == (at < len(keys) and keys[at] == key):
        return False
    if exists:
        keys.insert(at, key)
    else:
        del keys[at]
    return True


def _size(bounds: list[bytes], pages: list[bytes | None]) -> int:
    contents = sum(map(len, bounds)) + sum([len(page) for page in pages if page is not None])
    return contents + PAGE_OVERHEAD_BYTES * len(pages)
