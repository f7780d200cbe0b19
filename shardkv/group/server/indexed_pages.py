"""Small pages of a listing, read through the key index, which saves a seek in every shard.

Invariant: **a page from the index has the rows that a scan would return up to its last key.** The
index has every key of the served shards, so it is used only if all requested shards are served and
no transaction is about to write a key in the range. Keys expire through the log, so TTLs need no
check.
"""

from collections.abc import Callable, Sequence
from typing import Final

from shardctrler.types import ShardId
from shardkv.common.limits import PAGE_BYTES_MAX
from shardkv.group.server.group import GroupServer
from shardkv.group.server.page_merges import SCAN_BYTES_MAX
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES as VERSION_BYTES
from shardkv.group.statemachine.rows import row_version
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.indexes import CATALOG, ENTRY, head_of, join_record
from shardkv.protocol.list_pages import ROW_OVERHEAD_BYTES, ListReply, ListRequest
from shardkv.protocol.ranges import WHOLE_PREFIX, prefix_end

INDEXED_ROWS_MAX: Final = 200
"""A larger page is scanned, because a scan reads each further row faster than a lookup does."""


def is_indexable(request: ListRequest) -> bool:
    """Return whether a request asks for nothing that only a scan provides."""
    return not (request.extra or request.cursors or request.positions or request.bounds.delimiter)


def record_scan(server: GroupServer, request: ListRequest, page: ListReply) -> None:
    """Record a miss of the index if a listing without a small limit has turned out to be small.

    Only then is it known that an index would help, so `read_indexed` has recorded none.
    """
    is_small = request.after is None and not page.more and len(page.keys) <= INDEXED_ROWS_MAX
    if is_small and request.options.rows_max > INDEXED_ROWS_MAX:
        start, end = _key_range(request)
        server.key_index.keys(start, end, request.bounds.reverse, INDEXED_ROWS_MAX + 1)


def _key_range(request: ListRequest) -> tuple[bytes, bytes | None]:
    start, end = request.prefix, prefix_end(request.prefix)
    if request.after is None and request.bounds == WHOLE_PREFIX:
        return start, end
    # Permissions rely on the range staying within the prefix.
    narrowed = request.bounds.after_cursor(request.after).intersect(start, end)
    return narrowed.start, narrowed.end


def read_indexed(
    server: GroupServer, request: ListRequest, get: Callable[[bytes], bytes | None]
) -> ListReply | None:
    """Return the page of an indexable request, or None if it must be scanned.

    Another thread may call this under the rules in `shardkv/embedded/reads.py`.

    Args:
        get: Returns the row with a row key.
    """
    options = request.options
    may_be_large = options.rows_max > INDEXED_ROWS_MAX
    if may_be_large and request.after is not None:
        return None  # A long scan must not cause an index to be built.
    if request.prefix.startswith(CATALOG):
        return None  # It may have to wait (L3 in `admission/lost_writes.py`).
    start, end = _key_range(request)
    if not _is_readable(server.machine, options.shards, start, end):
        return None
    head = head_of(request.prefix) if request.prefix.startswith(ENTRY) else None
    if head is not None and not _are_listable(server.machine, options.shards, head):
        return None
    rows_max = min(options.rows_max, INDEXED_ROWS_MAX)
    if may_be_large:
        keys = server.key_index.all_keys(start, end, request.bounds.reverse, rows_max)
    else:
        keys = server.key_index.keys(start, end, request.bounds.reverse, rows_max + 1)
    if keys is None:
        return None

    held, routing = server.machine.shards, server.routing
    wants_every_shard = len(options.shards) == len(held)
    # Without values, `INDEXED_ROWS_MAX` already bounds the size of the response.
    bytes_left = min(options.bytes_max, PAGE_BYTES_MAX) if options.values else SCAN_BYTES_MAX
    versions: list[int] = []
    values: list[bytes] = []
    for key in keys[:rows_max]:
        shard = routing(key)
        if not wants_every_shard and shard not in options.shards:
            return None  # The client asks another group about this shard.
        row_key = held[shard].data_prefix + key
        row = get(row_key)
        if row is not None and head is not None and options.values:
            row = _with_record(row, held[shard].data_prefix, get)
        if row is None:
            return None  # The event loop has deleted the key while another thread was here.
        bytes_left -= len(key) + len(row) + ROW_OVERHEAD_BYTES
        if bytes_left < 0 and versions:
            break
        versions.append(row_version(row_key, row))
        values.append(row[VERSION_BYTES:])
    count = len(versions)
    wanted = values if options.values else None
    return ListReply(count < len(keys), server.rsm.is_leader, keys[:count], versions, wanted)


def _are_listable(machine: StoreMachine, shards: Sequence[ShardId], head: bytes) -> bool:
    held = machine.shards
    return not [shard for shard in shards if head not in held[shard].indexes.listable]


def _with_record(
    entry: bytes, data_prefix: bytes, get: Callable[[bytes], bytes | None]
) -> bytes | None:
    """Return the row of an entry with its record as the value, as a scan lists it."""
    key = entry[VERSION_BYTES:]
    row = get(data_prefix + key)
    return None if row is None else entry[:VERSION_BYTES] + join_record(key, row[VERSION_BYTES:])


def _is_readable(
    machine: StoreMachine, shards: Sequence[ShardId], start: bytes, end: bytes | None
) -> bool:
    """Return whether all of these shards are served, and have no write lock in the range."""
    held = machine.shards
    for shard in shards:
        if not held[shard].can_fast_read:
            if not machine.serves(shard):
                return False
            for key in tuple(held[shard].txns.write_locks):
                if start <= key and (end is None or key < end):
                    return False
    return True
