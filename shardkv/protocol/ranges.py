"""The bounds of a listing or count. They only narrow the prefix by which a call is authorized.

An *entry* is a key or, with a delimiter, a *common prefix* that stands for all keys that start with
it. Entries sort like their keys. A *cursor* is the last entry received, and the next page starts
beyond all keys of that entry in the listing's direction.
"""

from typing import Final, NamedTuple

from shardkv.common.limits import KEY_BYTES_MAX

BOUND_BYTES_MAX: Final = KEY_BYTES_MAX + 1
"""Maximum size of `start` and `end`. The extra byte allows `key + b"\\0"` for every key."""


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the smallest byte string above all that start with `prefix`, or None if none is."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


class Descending(bytes):
    """A sort key for reverse merges. It inverts `<`, the only ordering that `heapq` uses."""

    __slots__ = ()

    def __lt__(self, other: bytes) -> bool:
        return bytes.__gt__(self, other)


class Bounds(NamedTuple):
    """The part of a prefix to read, and how to present it.

    Attributes:
        start: The inclusive lower bound.
        end: The exclusive upper bound, or None for no bound.
        reverse: Whether entries are in descending order.
        delimiter: The bytes that end a common prefix. If empty, every key is an entry.
        depth: The offset in a key at which the search for the delimiter starts.
    """

    start: bytes = b""
    end: bytes | None = None
    reverse: bool = False
    delimiter: bytes = b""
    depth: int = 0

    @property
    def is_empty(self) -> bool:
        return self.end is not None and self.start >= self.end

    def intersect(self, start: bytes, end: bytes | None) -> "Bounds":
        """Return the intersection with the range from `start` to `end`."""
        ends = [bound for bound in (self.end, end) if bound is not None]
        return self._replace(start=max(self.start, start), end=min(ends, default=None))

    def common_prefix(self, key: bytes) -> bytes | None:
        """Return the common prefix that stands for `key`, or None if the key is its own entry."""
        at = key.find(self.delimiter, self.depth) if self.delimiter else -1
        return None if at < 0 else key[: at + len(self.delimiter)]

    def after_cursor(self, cursor: bytes | None) -> "Bounds":
        """Return the bounds of what follows the entry that `cursor` is or belongs to."""
        if cursor is None:
            return self
        common = self.common_prefix(cursor)
        if self.reverse:
            return self.intersect(b"", common or cursor)
        start = cursor + b"\0" if common is None else prefix_end(common)
        return self.intersect(b"", b"") if start is None else self.intersect(start, None)


WHOLE_PREFIX: Final = Bounds()
