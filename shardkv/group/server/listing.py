"""Listings and counts, served by any replica under the same conditions as `reads.py`.

The messages are defined in `shardkv/protocol/list_pages.py`. Each request does a bounded amount of
work, all within one event loop iteration, so it sees one state of the shards that it covers.
"""

from collections.abc import Sequence
from typing import Final

from raft.disk.range_heads import Range, heads, small_rows
from raft.errors import RaftError
from shardkv.common.limits import PAGE_BYTES_MAX, PAGE_ROWS_MAX
from shardkv.common.types import LOCKED, Answer
from shardkv.group.server.directory_pages import KEY_OFFSET, listable_range, read_directory_page
from shardkv.group.server.group import GroupServer
from shardkv.group.server.page_merges import SCAN_BYTES_MAX, EntryMerge, SmallestKeys, narrow_span
from shardkv.group.server.reads import UNCONFIRMED, ReplicaReads
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, decode_row
from shardkv.group.statemachine.ttl import NEVER
from shardkv.protocol.indexes import CATALOG, ENTRY, head_of, join_record, prefix_of
from shardkv.protocol.internal_keys import KeyFormat, RowKind, are_ordinary, form_of
from shardkv.protocol.kv import BadFrame
from shardkv.protocol.list_pages import (
    COUNT_ROWS_MAX,
    LIST_ROWS_MAX,
    ROW_OVERHEAD_BYTES,
    Extra,
    ListReply,
    ListRequest,
    Part,
    ShardPage,
    entries_of,
    page_of,
)
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.ranges import WHOLE_PREFIX
from shardkv.protocol.reads import ReadFailureReason, ReadRejection

COUNT_KEYS_MAX: Final = 4096
"""Maximum number of keys that one request counts in the shards."""
DIRECTORY_KEYS_MAX: Final = 16 * 1024
"""The same in the key directory, which is read in steps of `DIRECTORY_STEP_KEYS`."""
DIRECTORY_STEP_KEYS: Final = 1024
_REPLY_FULL: Final = ReadRejection(ReadFailureReason.REPLY_FULL)


async def wait_until_listable(server: GroupServer, request: ListRequest) -> ListReply | None:
    """Wait until this replica may read the shards and return None, or return a rejection.

    Raises:
        BadFrame: The cluster has no such shard.
    """
    options, nshards = request.options, server.machine.nshards
    server.refresh_config(options.config_number)
    if max(options.shards) >= nshards:
        raise BadFrame(f"shard out of range: this cluster has shards 0 to {nshards - 1}")
    if server.incoming:
        await server.incoming.wait(options.shards)
    if options.stale or not server.rsm.is_leader:
        positions = [*zip(options.shards, request.positions, strict=False)]
        reads = ReplicaReads(server)
        refusal = await reads.wait_until_readable(options.stale, options.age_ms_max, positions)
        return None if refusal is None else _reject(request, refusal)
    try:  # As for a get, the barrier needs no timer, because an isolated leader steps down.
        await server.rsm.read()
        if server.key_expirer.is_behind():
            await server.key_expirer.wait_ready()
    except RaftError:
        return _reject(request, UNCONFIRMED)
    return None


def _reject(request: ListRequest, refusal: ReadRejection) -> ListReply:
    return ListReply(parts=(refusal,) * len(request.options.shards))


def read_page(server: GroupServer, request: ListRequest) -> ListReply:
    """Return the response to a request from the applied state."""
    if server.rsm.stop_reason is not None:
        return _reject(request, UNCONFIRMED)
    if request.extra is Extra.COUNT:
        return count_keys(server, request)
    reader = server.replica.store.reader
    needs_ttls = request.extra is Extra.TTLS and _may_have_ttls(server, request)
    if needs_ttls and request.options.rows_max > PAGE_ROWS_MAX:  # Each row costs a lookup.
        request = request._replace(options=request.options._replace(rows_max=PAGE_ROWS_MAX))
    page = read_directory_page(server, request, reader) or scan_page(server, request)
    if needs_ttls:
        page = page._replace(with_ttl=_rows_with_ttl(server, page))
    if request.positions or set(map(type, page.parts)) != {ShardPage}:
        return page
    return page._replace(is_leader=server.rsm.is_leader, parts=())


def _served_spans(
    server: GroupServer, request: ListRequest
) -> tuple[list[Part], list[Range], list[int]]:
    """Separate the shards that may be read from those that are rejected.

    Returns:
        A part for each shard, the spans that may be read, and the index of each span among the
        parts. The part of such a span is REPLY_FULL until the caller replaces it.
    """
    machine, reads = server.machine, ReplicaReads(server)
    prefix, shards, positions = request.prefix, request.options.shards, request.positions
    parts: list[Part] = []
    spans: list[Range] = []
    indexes: list[int] = []
    head = head_of(prefix) if prefix.startswith(ENTRY) else None
    is_catalog = prefix.startswith(CATALOG) and prefix_of(prefix) is not None
    for at, span in enumerate(_spans(server, request)):
        shard = shards[at]
        part: Part = _REPLY_FULL
        # Check ownership first, because a shard that is not served covers no token either.
        if isinstance(span, Answer):
            part = machine.with_owner_hint(span, shard)
        elif positions and positions[at].epoch and not reads.covers(shard, positions[at]):
            part = ReadRejection(ReadFailureReason.BEHIND, reads.age_ms)
        elif head is not None and (refusal := machine.check_listable(shard, head)) is not None:
            part = refusal
        elif is_catalog and server.proposal_filter.losses.is_closed(shard):
            part = LOCKED  # L3 in `admission/lost_writes.py`
        else:
            indexes.append(at)
            spans.append(span)
        parts.append(part)
    return parts, spans, indexes


def _spans(server: GroupServer, request: ListRequest) -> list[Range | Answer]:
    """Return each shard's row range beyond its cursor, or the shard's rejection."""
    shards = request.options.shards
    cursors = request.cursors or [request.after] * len(shards)
    if request.bounds == WHOLE_PREFIX:
        return server.machine.spans(shards, cursors, request.prefix)
    whole = server.machine.spans(shards, [None] * len(shards), request.prefix)
    left = {after: request.bounds.after_cursor(after) for after in dict.fromkeys(cursors)}
    return [
        span if isinstance(span, Answer) else narrow_span(span, left[after], DATA_KEY_BYTES)
        for after, span in zip(cursors, whole, strict=True)
    ]


def _with_parts(
    server: GroupServer, page: ListReply, more: bool, parts: Sequence[Part]
) -> ListReply:
    return page._replace(more=more, applied=server.replica.applied, parts=tuple(parts))


# Pages


def scan_page(server: GroupServer, request: ListRequest) -> ListReply:
    """Return a page with a part for each shard, without using the key directory."""
    machine, reader = server.machine, server.replica.store.reader
    options, bounds, shards = request.options, request.bounds, request.options.shards
    parts, spans, indexes = _served_spans(server, request)
    rows_max = min(options.rows_max, LIST_ROWS_MAX)
    bytes_max = min(options.bytes_max, PAGE_BYTES_MAX)
    while True:
        # The value of a write-locked key is undecided, so the page ends before that key.
        locked = machine.first_locked([shards[at] for at in indexes], spans, reverse=bounds.reverse)
        readable = spans if locked is None else _truncate_spans(spans, locked[0], bounds.reverse)
        merge = (
            EntryMerge(reader, readable, bounds, DATA_KEY_BYTES)
            if bounds.reverse or bounds.delimiter
            else SmallestKeys(reader, readable, rows_max, DATA_KEY_BYTES)
        )
        page = merge.take_page(rows_max, bytes_max, options.values)
        if page.keys or locked is None:
            break
        parts[indexes[locked[1]]] = LOCKED  # no key precedes it, so continue without its shard
        del indexes[locked[1]], spans[locked[1]]
    is_cut_short = locked is not None
    if options.values and request.prefix.startswith(ENTRY) and head_of(request.prefix) is not None:
        entries = entries_of(page)
        page = page_of(_with_records(server, entries, bytes_max))
        is_cut_short = is_cut_short or len(page.keys) < len(entries)
    pages_by_state: dict[tuple[int, bool], ShardPage] = {}
    for at, index in enumerate(indexes):
        if (more := merge.has_more(at)) is not None:
            page_state = machine.epoch(shards[index]), more or is_cut_short
            if page_state not in pages_by_state:
                pages_by_state[page_state] = ShardPage(*page_state)
            parts[index] = pages_by_state[page_state]
    return _with_parts(server, page, any(more for _, more in pages_by_state), parts)


def _with_records(
    server: GroupServer, entries: Sequence[ListEntry], bytes_left: int
) -> tuple[ListEntry, ...]:
    """Return as many entries of an index as fit in a page with their records (I8)."""
    found: list[ListEntry] = []
    for entry in entries:
        if not entry.version or entry.value is None:
            raise BadFrame("the entries of an index cannot be listed with a delimiter")
        row_key = server.machine.shards[server.routing(entry.key)].data_prefix + entry.value
        row = server.replica.store.reader.get(row_key) or b""
        joined = join_record(entry.value, decode_row(row_key, row).value or b"")
        bytes_left -= len(entry.key) + len(joined) + ROW_OVERHEAD_BYTES
        if bytes_left < 0 and found:
            break
        found.append(ListEntry(entry.key, entry.version, joined))
    return tuple(found)


def _truncate_spans(spans: Sequence[Range], end: bytes, reverse: bool) -> Sequence[Range]:
    """Truncate the spans so that they exclude `end` and the keys that are listed after it."""
    if reverse:
        return [(min(hi, max(lo, lo[:DATA_KEY_BYTES] + end + b"\0")), hi) for lo, hi in spans]
    return [(lo, max(lo, min(hi, lo[:DATA_KEY_BYTES] + end))) for lo, hi in spans]


def _may_have_ttls(server: GroupServer, request: ListRequest) -> bool:
    tables = map(server.machine.ttl_table, request.options.shards)
    return any(ttls is None or ttls.next_check != NEVER for ttls in tables)


def _rows_with_ttl(server: GroupServer, page: ListReply) -> list[int]:
    """Return the positions of the rows that may have a TTL."""
    machine, reader = server.machine, server.replica.store.reader
    return [
        at
        for at, key in enumerate(page.keys)
        if (ttls := machine.ttl_table(server.routing(key))) is None  # The client asks the owner.
        or (ttls.next_check != NEVER and ttls.lookup(reader, key, page.versions[at]) is not None)
    ]


# Counts


def count_keys(server: GroupServer, request: ListRequest) -> ListReply:
    """Count keys in the requested shards until the budget of one request is used.

    Value files are read only for keys that may be internal.
    """
    tally = _Tally(server, is_query=request.prefix.startswith(ENTRY))
    if (bounds := listable_range(server, request)) is None:
        parts, cursor = _count_in_shards(server, request, tally)
    else:
        cursor = _count_in_directory(server, bounds, tally)
        epochs = map(server.machine.epoch, request.options.shards)
        parts = [ShardPage(epoch, cursor is not None) for epoch in epochs]
    page = _with_parts(server, page_of(tally.others), cursor is not None, parts)
    return page._replace(counted=tally.examined - tally.with_form, cursor=cursor)


class _Tally:
    """The result of one request for a count, and its remaining budget.

    Args:
        is_query: Whether the keys are the entries of an index, which all count.

    Attributes:
        others: The rows that have a form, but are not provably internal.
    """

    def __init__(self, server: GroupServer, is_query: bool) -> None:
        self._server = server
        self._is_query = is_query
        self.examined = self.with_form = 0
        self.others: list[ListEntry] = []
        self.bytes_left = SCAN_BYTES_MAX

    @property
    def is_full(self) -> bool:
        return len(self.others) == COUNT_ROWS_MAX or self.bytes_left <= 0

    def add(self, keys: list[bytes]) -> int:
        """Count these keys until the tally is full, but at least one. Return their number."""
        count = len(keys)
        if not self._is_query and not are_ordinary(keys):
            for at, key in enumerate(keys, 1):
                if (form := form_of(key)) is not None:
                    self._classify(key, form)
                    if self.is_full:
                        count = at
                        break
        self.examined += count
        return count

    def _classify(self, key: bytes, form: KeyFormat) -> None:
        server, reader = self._server, self._server.replica.store.reader
        held = server.machine.shards[server.routing(key)]
        row = reader.get(held.data_prefix + key) or b""
        value, version = decode_row(key, row)
        verdict = form.classify(key, value, held.ttls.lookup(reader, key, version) is not None)
        if verdict is not RowKind.INTERNAL:
            self.others.append(ListEntry(key, version, None if verdict is RowKind.USER else value))
        self.with_form += 1
        self.bytes_left -= len(row)


def _count_in_directory(server: GroupServer, bounds: Range, tally: _Tally) -> bytes | None:
    """Return the last key that was counted, or None if the range has no more."""
    lo, hi = bounds
    while True:
        keys, _ = small_rows(server.replica.store.reader, lo, hi, DIRECTORY_STEP_KEYS, KEY_OFFSET)
        count = tally.add(keys)
        if count == len(keys) < DIRECTORY_STEP_KEYS:
            return None
        tally.bytes_left -= sum(map(len, keys))
        if tally.is_full or tally.examined >= DIRECTORY_KEYS_MAX:
            return keys[count - 1]
        lo = lo[:KEY_OFFSET] + keys[-1] + b"\0"


def _count_in_shards(
    server: GroupServer, request: ListRequest, tally: _Tally
) -> tuple[list[Part], bytes | None]:
    """Count one shard after another. Return their parts, and the cursor of the unfinished one."""
    machine, reader = server.machine, server.replica.store.reader
    parts, spans, indexes = _served_spans(server, request)
    for index, (lo, hi) in zip(indexes, spans, strict=True):
        shard = request.options.shards[index]
        # A transaction may be about to create or delete a locked key, so the count stops before it.
        locked = machine.first_locked([shard], [(lo, hi)])
        if locked is not None:
            hi = lo[:DATA_KEY_BYTES] + locked[0]
        budget = COUNT_KEYS_MAX - tally.examined, tally.bytes_left
        (head,) = heads(reader, [(lo, hi)], *budget, DATA_KEY_BYTES, resolve=False)
        if locked is not None and not head.rows:
            parts[index] = LOCKED
            continue
        count = tally.add([key for key, _ in head.rows])
        tally.bytes_left -= head.size
        more = locked is not None or not head.is_complete or count < len(head.rows)
        parts[index] = ShardPage(machine.epoch(shard), more)
        if more:
            return parts, head.rows[count - 1][0]
        if tally.is_full or tally.examined >= COUNT_KEYS_MAX:
            break
    return parts, None
