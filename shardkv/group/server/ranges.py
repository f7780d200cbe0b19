"""Range listings and counts, served by any replica under the same conditions as `reads.py`.

The messages are defined in `shardkv/protocol/ranges.py`. Each request does a bounded amount of
work, all within one event loop iteration, so it sees one state of the shards that it covers.
"""

from collections.abc import Iterator, Sequence
from heapq import heapify, heappop, heapreplace
from typing import Final

from raft.disk.range_heads import Range, heads
from raft.disk.stored_rows import resolved
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.common.types import LOCKED, Answer, KeyVersion
from shardkv.group.server.group import GroupServer
from shardkv.group.server.reads import (
    SCAN_BYTES_MAX,
    Merge,
    SmallestKeys,
    read_page,
    served_spans,
)
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, decode_row, row_version
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES as VERSION_BYTES
from shardkv.protocol.internal_keys import RowKind, are_ordinary, form_of
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.lists import ROW_OVERHEAD_BYTES, ListEntry, ListReply, ShardPage
from shardkv.protocol.ranges import (
    OTHERS_MAX,
    WHOLE_PREFIX,
    Bounds,
    CountReply,
    Descending,
    RangeFrame,
)

COUNT_KEYS_MAX: Final = 4096
"""Maximum number of keys that one request counts."""
SCAN_ROWS_MAX: Final = 4096
"""Maximum number of rows that `EntryMerge` reads for one page, after the first of each shard."""
SEEK_ROWS: Final = 8
"""The cost of a seek in rows. A common prefix is skipped by a seek after this many of its keys."""


def read_range(
    server: GroupServer, frame: RangeFrame, *, flags_prefixes: bool = False
) -> ListReply:
    """Return the requested page of entries from the applied state.

    Args:
        flags_prefixes: Whether the request is `list.level` rather than `list.range`.
    """
    bounds = frame.bounds

    def merge(reader: Reader, spans: Sequence[Range], rows_max: int, skip: int) -> Merge:
        if bounds.reverse or bounds.delimiter:
            return EntryMerge(reader, spans, bounds, skip, flags_prefixes=flags_prefixes)
        return SmallestKeys(reader, spans, rows_max, skip)

    return read_page(server, frame.page, _spans(server, frame), merge, reverse=bounds.reverse)


def count_range(server: GroupServer, frame: RangeFrame, *, user_keys: bool = False) -> CountReply:
    """Count keys in the requested shards until the budget of one request is used.

    Value files are read only for the version of the cursor, and for keys that may be internal.

    Args:
        user_keys: Whether the request is `count.user` rather than `count`.
    """
    if frame.bounds.reverse or frame.bounds.delimiter:
        raise BadFrame("a count cannot be reversed or have a delimiter")
    machine, reader = server.machine, server.replica.store.reader
    parts, spans, positions = served_spans(server, frame.page, _spans(server, frame))
    count = 0
    with_form = 0
    bytes_left = SCAN_BYTES_MAX
    others: list[ListEntry] = []
    cursor: tuple[ListEntry, ...] = ()
    for position, (lo, hi) in zip(positions, spans, strict=True):
        shard = frame.page.cursors[position].shard
        base = lo[:DATA_KEY_BYTES]
        # A transaction may be about to create or delete a locked key, so the count stops before it.
        locked = machine.first_locked([shard], [(lo, hi)])
        if locked is not None:
            hi = base + locked[0]
        rows_max = COUNT_KEYS_MAX - count
        (head,) = heads(reader, [(lo, hi)], rows_max, bytes_left, DATA_KEY_BYTES, resolve=False)
        if locked is not None and not head.rows:
            parts[position] = LOCKED
            continue
        rows = head.rows
        bytes_left -= head.size
        if user_keys and not are_ordinary([key for key, _ in rows]):
            examined, found, size = _set_forms_aside(server, shard, base, rows, others, bytes_left)
            rows = rows[:examined]
            with_form += found
            bytes_left -= size
        count += len(rows)
        is_cut_short = len(rows) < len(head.rows) or len(others) == OTHERS_MAX
        more = locked is not None or not head.is_complete or is_cut_short
        parts[position] = ShardPage(machine.epoch(shard), more)
        if more:
            key, stored = rows[-1]
            row = resolved(reader, base + key, stored)
            cursor = (ListEntry(key, KeyVersion(row_version(key, row))),)
        if more or count >= COUNT_KEYS_MAX or bytes_left <= 0:
            break
    applied = server.replica.applied
    page = ListReply(Status.ANSWERED, machine.config_number, applied, tuple(parts), cursor)
    return CountReply(page, count - with_form, tuple(others))


def _set_forms_aside(
    server: GroupServer,
    shard: ShardId,
    base: bytes,
    rows: list[tuple[bytes, bytes]],
    others: list[ListEntry],
    bytes_max: int,
) -> tuple[int, int, int]:
    """Add the rows that have a form but are not provably internal to `others`, until it is full.

    Args:
        base: The prefix of the shard's row keys.
        bytes_max: The limit on reading value files. The last value may exceed it.

    Returns:
        How many rows were examined, how many of them have a form, and the bytes read from files.
    """
    ttls = server.machine.ttl_table(shard)
    reader = server.replica.store.reader
    found = size = 0
    for examined, (key, stored) in enumerate(rows, 1):
        if (form := form_of(key)) is None:
            continue
        found += 1
        row = resolved(reader, base + key, stored)
        size += len(row) - len(stored)
        value, version = decode_row(key, row)
        has_ttl = ttls is None or ttls.lookup(reader, key, version) is not None
        verdict = form.classify(key, value, has_ttl)
        if verdict is not RowKind.INTERNAL:
            others.append(ListEntry(key, version, None if verdict is RowKind.USER else value))
        if len(others) == OTHERS_MAX or size > max(bytes_max, 0):
            return examined, found, size
    return len(rows), found, size


def _spans(server: GroupServer, frame: RangeFrame) -> list[Range | Answer]:
    """Return each shard's row range beyond its cursor, or the shard's rejection."""
    starts = frame.page.cursors
    shards = [start.shard for start in starts]
    if frame.bounds == WHOLE_PREFIX:
        return server.machine.spans(shards, [start.after for start in starts], frame.page.prefix)
    whole = server.machine.spans(shards, [None] * len(shards), frame.page.prefix)
    cursors = dict.fromkeys([start.after for start in starts])  # usually one for all shards
    left = {after: frame.bounds.after_cursor(after) for after in cursors}
    return [
        span if isinstance(span, Answer) else _narrow_span(span, left[start.after], DATA_KEY_BYTES)
        for start, span in zip(starts, whole, strict=True)
    ]


def _narrow_span(span: Range, bounds: Bounds, skip: int) -> Range:
    """Return the part of a span within `bounds`. Permissions rely on it never growing."""
    lo, hi = span
    shard = lo[:skip]
    if bounds.end is not None:
        hi = min(hi, shard + bounds.end)
    lo = max(lo, shard + bounds.start)
    return lo, max(lo, hi)


class EntryMerge:
    """A k-way merge of several spans in either direction that folds keys into common prefixes.

    The cost of a common prefix does not depend on the number of its keys, because the merge seeks
    past them. Create and use it within one event loop iteration, so that it sees a single state.

    Args:
        spans: Ranges of row keys, one for each shard.
        bounds: Provides the direction and the delimiter.
        skip: The number of bytes that precede the client's key in a row key.
        flags_prefixes: Whether a common prefix gets an empty value if it has an ordinary key.
    """

    def __init__(
        self,
        reader: Reader,
        spans: Sequence[Range],
        bounds: Bounds,
        skip: int,
        *,
        flags_prefixes: bool = False,
    ) -> None:
        self._reader = reader
        self._bounds = bounds
        self._skip = skip
        self._flags_prefixes = flags_prefixes
        self._marked: dict[bytes, bytes] = {}  # the value of each common prefix that has one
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

    def take_page(self, rows_max: int, bytes_max: int, values: bool) -> tuple[ListEntry, ...]:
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
        return tuple(page)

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
                    if self._flags_prefixes and form_of(row_key[skip:]) is None:
                        self._marked[common] = b""
                    yield common, None
                else:
                    skipped += 1
                    if skipped >= SEEK_ROWS or self._bytes_left <= 0:
                        break
            else:
                return
            self._rows_left -= SEEK_ROWS
            span = _narrow_span(span, bounds.after_cursor(current), skip)
