"""Merges the key ranges of several shards into one page, with a bounded amount of work.

A *span* is the range of row keys that a listing reads in one shard.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heapreplace
from itertools import accumulate
from math import ceil
from operator import itemgetter
from typing import Final

from raft.disk.range_heads import Range, heads
from raft.ports import Reader
from shardkv.common.limits import MIB
from shardkv.common.types import KeyVersion
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES as VERSION_BYTES
from shardkv.group.statemachine.rows import decode_row, row_versions
from shardkv.protocol.internal_keys import form_of
from shardkv.protocol.list_pages import ROW_OVERHEAD_BYTES, ListReply, page_of
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.ranges import Bounds, Descending

SCAN_BYTES_MAX: Final = 4 * MIB
"""Maximum number of bytes scanned for one response."""
_PROBE_BYTES: Final = MIB // 8
"""After reading this much, a listing estimates how many of its values fit in a page."""
_SPARE_ROWS: Final = 1
"""Rows read at first from each shard beyond its even share of a page."""
_KEY: Final = itemgetter(0)
SCAN_ROWS_MAX: Final = 4096
"""Maximum number of rows that `EntryMerge` reads for one page, after the first of each shard."""
SEEK_ROWS: Final = 8
"""The cost of a seek in rows. A common prefix is skipped by a seek after this many of its keys."""


class SmallestKeys:
    """Returns the smallest keys of several spans in order.

    It reads a few rows of every span up front, and reads more only from the spans that may
    contribute more. Create and use it within one event loop iteration, so that it sees a single
    state.

    Args:
        spans: Ranges of row keys, one for each shard.
        skip: The number of bytes that precede the client's key in a row key.
    """

    def __init__(self, reader: Reader, spans: Sequence[Range], rows_max: int, skip: int) -> None:
        self._reader = reader
        self._spans = spans
        self._skip = skip
        self._bytes_left = SCAN_BYTES_MAX  # remaining scan budget in bytes
        self._rows: list[tuple[bytes, bytes]] = []  # all rows read so far
        self._last: dict[int, bytes] = {}  # the last key read from each span that has rows
        self._unfinished: set[int] = set()  # the spans that were read, but not to their end
        self._through = b""  # the last key of the page
        self._spans_read = 0
        self._read_further_spans(rows_max, min(_PROBE_BYTES, SCAN_BYTES_MAX))

    def has_more(self, at: int) -> bool | None:
        """Return whether a span may have more rows, or None if it was not read at all."""
        if at >= self._spans_read:
            return None
        return at in self._last and (at in self._unfinished or self._last[at] > self._through)

    def take_page(self, rows_max: int, bytes_max: int, values: bool) -> ListReply:
        """Return the smallest rows that fit, and at least one if any exists. Call only once."""
        rows = self._rows
        last = self._last
        rows_per_span = 1
        if self._spans_read < len(self._spans):
            self._finish_first_pass(rows_max, bytes_max, values)
        while True:
            rows.sort(key=_KEY)
            count = min(len(rows), rows_max)
            bytes_read = SCAN_BYTES_MAX - self._bytes_left + sum(map(len, map(_KEY, rows)))
            if bytes_read + count * ROW_OVERHEAD_BYTES > bytes_max:  # Otherwise all rows fit.
                sizes = [
                    len(key) + ROW_OVERHEAD_BYTES + (len(row) - VERSION_BYTES if values else 0)
                    for key, row in rows[:count]
                ]
                count = max(1, bisect_right(list(accumulate(sizes)), bytes_max))
            # A full page can be changed only by unread rows that precede the first row left out.
            behind = [
                at for at in self._unfinished if count >= len(rows) or last[at] < rows[count][0]
            ]
            if not behind:
                break
            if self._bytes_left <= 0:  # The page must end before the first unread row.
                count = min(count, bisect_right(rows, min(last[at] for at in behind), key=_KEY))
                break
            rows_per_span = min(4 * rows_per_span, rows_max)
            ranges = [self._rest_of(at) for at in behind]
            self._read(behind, ranges, rows_per_span, self._bytes_left)
        keys, stored = [key for key, _ in rows[:count]], [row for _, row in rows[:count]]
        self._through = keys[-1] if keys else b""
        found = [row[VERSION_BYTES:] for row in stored] if values else None
        return ListReply(keys=keys, versions=row_versions(keys, stored), values=found)

    def _finish_first_pass(self, rows_max: int, bytes_max: int, values: bool) -> None:
        """Continue after `_PROBE_BYTES`, with fewer rows per span if the values fill the page."""
        fitting = bytes_max * len(self._rows) // (SCAN_BYTES_MAX - self._bytes_left)
        if values and fitting >= len(self._spans):
            rows_max = min(rows_max, fitting)
        else:  # The scan budget may end in this pass, so complete the interrupted span first.
            at = self._spans_read - 1
            self._read([at], [self._rest_of(at)], self._share(rows_max), self._bytes_left)
        self._read_further_spans(rows_max, self._bytes_left)

    def _share(self, page_rows: int) -> int:
        """Return the number of rows to read from each span at first."""
        return _SPARE_ROWS + ceil(page_rows / max(len(self._spans), 1))

    def _rest_of(self, at: int) -> Range:
        lo, hi = self._spans[at]
        return lo[: self._skip] + self._last[at] + b"\0", hi

    def _read_further_spans(self, page_rows: int, bytes_max: int) -> None:
        """Read each unread span's share of a page with this many rows."""
        first, count = self._spans_read, len(self._spans)
        rows_per_span = self._share(page_rows)
        self._spans_read += self._read(
            range(first, count), self._spans[first:], rows_per_span, bytes_max
        )

    def _read(
        self, indexes: Sequence[int], ranges: Sequence[Range], rows_max: int, bytes_max: int
    ) -> int:
        """Read a range of each of these spans. Return how many fitted in `bytes_max`."""
        found = heads(self._reader, ranges, rows_max, bytes_max, self._skip)
        self._unfinished.difference_update(indexes[: len(found)])
        for at, (rows, is_complete, size) in zip(indexes, found, strict=False):
            if rows:
                self._rows += rows
                self._last[at] = rows[-1][0]
                self._bytes_left -= size
                if not is_complete:
                    self._unfinished.add(at)
        return len(found)


class EntryMerge:
    """A k-way merge of several spans in either direction that folds keys into common prefixes.

    The cost of a common prefix does not depend on the number of its keys, because the merge seeks
    past them. Create and use it within one event loop iteration, so that it sees a single state.

    Args:
        spans: Ranges of row keys, one for each shard.
        bounds: Provides the direction and the delimiter.
        skip: The number of bytes that precede the client's key in a row key.
    """

    def __init__(self, reader: Reader, spans: Sequence[Range], bounds: Bounds, skip: int) -> None:
        self._reader = reader
        self._bounds = bounds
        self._skip = skip
        self._marked: dict[bytes, bytes] = {}  # common prefixes with an ordinary key
        self._bytes_left = SCAN_BYTES_MAX
        self._rows_left = SCAN_ROWS_MAX + len(spans)
        self._entries: list[Iterator[tuple[bytes, bytes | None]]] = []
        self._exhausted: set[int] = set()
        self._heads: list[tuple[bytes, int, bytes | None]] = []  # each span's next entry and row
        for at, span in enumerate(spans):
            if self._bytes_left <= 0:
                break
            self._entries.append(self._read_entries(span))
            if (head := self._next_entry(at)) is not None:
                self._heads.append(head)
        heapify(self._heads)

    def has_more(self, at: int) -> bool | None:
        """Return whether a span may have more entries, or None if it was not read at all."""
        return at not in self._exhausted if at < len(self._entries) else None

    def take_page(self, rows_max: int, bytes_max: int, values: bool) -> ListReply:
        """Return the first entries that fit, and at least one if any exists. Call only once."""
        page: list[ListEntry] = []
        while self._heads:
            name, at, row = self._heads[0]
            if not page or name != page[-1].key:  # several shards may have a common prefix
                size = len(row) - VERSION_BYTES if values and row is not None else 0
                bytes_max -= len(name) + ROW_OVERHEAD_BYTES + size
                if page and bytes_max < 0:
                    break
                key = bytes(name)
                if row is None:
                    page.append(ListEntry(key, KeyVersion(0), self._marked.get(key)))
                else:
                    value, version = decode_row(key, row)
                    page.append(ListEntry(key, version, value if values else None))
            if len(page) == rows_max or self._bytes_left <= 0 or self._rows_left <= 0:
                break
            if (head := self._next_entry(at)) is None:
                heappop(self._heads)
            else:
                heapreplace(self._heads, head)
        # The generators refer to this object, so without this only the garbage collector would
        # release their database iterators.
        self._entries = [iter(())] * len(self._entries)
        return page_of(page, values or bool(self._bounds.delimiter))

    def _next_entry(self, at: int) -> tuple[bytes, int, bytes | None] | None:
        for name, row in self._entries[at]:
            return Descending(name) if self._bounds.reverse else name, at, row
        self._exhausted.add(at)
        return None

    def _read_entries(self, span: Range) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the entries of one span: a key and its row, or a common prefix and None."""
        bounds, skip = self._bounds, self._skip
        while span[0] < span[1]:
            current, skipped = None, 0
            for row_key, row in self._reader.range(*span, reverse=bounds.reverse):
                self._rows_left -= 1
                self._bytes_left -= len(row)
                common = bounds.common_prefix(row_key[skip:])
                if common is None:
                    yield row_key[skip:], row
                elif common != current:
                    current, skipped = common, 0
                    if form_of(row_key[skip:]) is None:
                        self._marked[common] = b""
                    yield common, None
                else:
                    skipped += 1
                    if skipped >= SEEK_ROWS or self._bytes_left <= 0:
                        break
            else:
                return
            self._rows_left -= SEEK_ROWS
            span = narrow_span(span, bounds.after_cursor(current), skip)


def narrow_span(span: Range, bounds: Bounds, skip: int) -> Range:
    """Return the part of a span within `bounds`. Permissions rely on it never growing."""
    lo, hi = span
    shard = lo[:skip]
    if bounds.end is not None:
        hi = min(hi, shard + bounds.end)
    lo = max(lo, shard + bounds.start)
    return lo, max(lo, hi)
