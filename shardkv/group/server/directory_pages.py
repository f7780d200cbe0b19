"""Pages of a listing that are read from the key directory, which saves a seek in every shard.

Invariant: **a page from the directory has the rows that a scan would return up to its last key.**
The directory has the keys of all of the group's shards (`statemachine/key_directory.py`), so it is
used only if no other shard than the requested ones can have a key in the range, all of those are
served, and no transaction is about to write a key in the range. Keys expire through the log, so
TTLs need no check.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from raft.disk.range_heads import Columns, small_rows
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.common.limits import PAGE_BYTES_MAX
from shardkv.common.routing import pinned_shard
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.key_directory import directory_range
from shardkv.group.statemachine.rows import DIRECTORY, row_versions
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES as VERSION_BYTES
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.indexes import CATALOG, ENTRY, head_of, join_record
from shardkv.protocol.list_pages import LIST_ROWS_MAX, ROW_OVERHEAD_BYTES, ListReply, ListRequest
from shardkv.protocol.ranges import WHOLE_PREFIX, prefix_end

LOOKUPS_MAX: Final = 200
"""A page with more values is scanned, because a scan reads a value faster than a lookup does."""
KEY_OFFSET: Final = len(DIRECTORY[0])


def listable_range(server: GroupServer, request: ListRequest) -> tuple[bytes, bytes] | None:
    """Return the bounds of a request's directory rows, or None if the shards must be scanned."""
    machine, prefix, shards = server.machine, request.prefix, request.options.shards
    if request.cursors or request.positions or request.bounds.delimiter:
        return None
    if prefix.startswith(CATALOG):
        return None  # It may have to wait (L3 in `admission/lost_writes.py`).
    if not machine.is_directory_exact or (
        len(shards) != len(machine.stored) and pinned_shard(server.routing, prefix) not in shards
    ):
        return None
    start, end = prefix, prefix_end(prefix)
    if request.after is not None or request.bounds != WHOLE_PREFIX:
        # Permissions rely on the range staying within the prefix.
        start, end, *_ = request.bounds.after_cursor(request.after).intersect(start, end)
    head = head_of(prefix) if prefix.startswith(ENTRY) else None
    return directory_range(start, end) if _is_readable(machine, shards, start, end, head) else None


def _is_readable(
    machine: StoreMachine,
    shards: Sequence[ShardId],
    start: bytes,
    end: bytes | None,
    head: bytes | None = None,
) -> bool:
    """Return whether these shards are served, list this index, and have no write lock in range."""
    for held in map(machine.shards.__getitem__, shards):
        if not held.can_fast_read:
            if not machine.serves(held.id):
                return False
            for key in tuple(held.txns.write_locks):
                if start <= key and (end is None or key < end):
                    return False
        if head is not None and head not in held.indexes.listable:
            return False
    return True


def read_directory_page(
    server: GroupServer, request: ListRequest, rows: Reader
) -> ListReply | None:
    """Return the page of a request, or None if it must be scanned.

    Another thread may call this under the rules in `shardkv/embedded/reads.py`.
    """
    if (bounds := listable_range(server, request)) is None:
        return None
    options, prefix = request.options, request.prefix
    is_query = prefix.startswith(ENTRY) and head_of(prefix) is not None
    wanted = min(options.rows_max, LIST_ROWS_MAX)
    rows_max = min(wanted, LOOKUPS_MAX) if options.values and not is_query else wanted
    keys, listed = small_rows(rows, *bounds, rows_max + 1, KEY_OFFSET, request.bounds.reverse)
    found = len(keys)
    if found > rows_max and rows_max < wanted:
        return None
    del keys[rows_max:]
    bytes_max = min(options.bytes_max, PAGE_BYTES_MAX)
    values: list[bytes] | None = None
    if not options.values:
        count = _fitting_keys(keys, bytes_max)
    elif (values := _look_up(server, rows, (keys, listed), is_query, bytes_max)) is not None:
        count = len(values)
    else:
        return None
    del keys[count:], listed[count:]
    return ListReply(count < found, server.rsm.is_leader, keys, row_versions(keys, listed), values)


def _fitting_keys(keys: list[bytes], bytes_max: int) -> int:
    """Return how many of the keys fit in a page. The first always does."""
    if sum(map(len, keys)) + len(keys) * ROW_OVERHEAD_BYTES <= bytes_max:
        return len(keys)
    sizes = accumulate([len(key) + ROW_OVERHEAD_BYTES for key in keys])
    return max(1, bisect_right([*sizes], bytes_max))


def _look_up(
    server: GroupServer,
    rows: Reader,
    found: Columns,
    is_query: bool,
    bytes_left: int,
) -> list[bytes] | None:
    """Return the values of as many directory rows as fit in a page, or None if one differs.

    The value of an entry of an index is its record, which has the same version (I4, I8).
    """
    held, routing, get = server.machine.shards, server.routing, rows.get
    values: list[bytes] = []
    for key, listed in zip(*found, strict=False):
        name = listed[VERSION_BYTES:] if is_query else key
        row = get(held[routing(name)].data_prefix + name)
        if row is None or not row.startswith(listed[:VERSION_BYTES]):
            return None  # Either the event loop has just changed the key, or a scan finds damage.
        value = join_record(name, row[VERSION_BYTES:]) if is_query else row[VERSION_BYTES:]
        bytes_left -= len(key) + len(value) + ROW_OVERHEAD_BYTES
        if bytes_left < 0 and values:
            break
        values.append(value)
    return values
