"""Changes of a shard's catalogs, and the bounded steps that build an index or remove its rows.

A transaction changes all copies of a catalog at once (`shardkv/records/indexes/builds.py`). For
each index that appears or disappears, the shard then writes a progress row. An `IndexStep`
continues from that row, and deletes it when the work is done. Steps need no session, because a
duplicate only does the next piece of work, so any client can continue after a crash.

**Invariant: an index in the catalog has an entry for every record before its progress row's
cursor, and for every record if it has no progress row.** Writes maintain entries from the moment
that the index is in the catalog (I1 in `indexes.py`).
"""

from collections.abc import Sequence
from typing import Final

from raft.disk.range_heads import RangeHead, heads
from raft.ports import Rows
from shardkv.common.limits import INDEXES_MAX, KIB
from shardkv.common.types import LOCKED, Answer, Code
from shardkv.errors import InvalidArgument
from shardkv.group.statemachine.indexes import ENTRIES_PER_STEP, KeyWrite, first_unfit
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.rows import (
    DATA_KEY_BYTES,
    ROW_OVERHEAD_BYTES,
    after_prefix,
    encode_row,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.commands import Addition, BatchWrite, IndexStep, Op
from shardkv.protocol.indexes import (
    CATALOG,
    ENTRY,
    GUARD,
    PROGRESS,
    REVERSE,
    Index,
    IndexState,
    decode_catalog,
    head_of_guard,
    prefix_of,
    row_head,
    shard_tags,
    with_kind,
)
from shardkv.protocol.internal_keys import form_of

BYTES_PER_KEY: Final = KIB
"""A step ends once it has read this many bytes for each key that it may examine."""


def check_index_writes(
    machine: OwnedShards, held: HeldShard, writes: Sequence[BatchWrite | Addition], rows: Rows
) -> Answer | None:
    """Return the rejection of a transaction that would damage an index, or add one too many.

    The guard of an index that the shard does not have is rejected too. Otherwise, it would never be
    deleted, and a guard that was lost with its shard would look like that of a free value.
    """
    for write in writes:
        if write.key.startswith(GUARD) and head_of_guard(write.key) not in held.indexes.by_head:
            return Answer(Code.NO_INDEX)
    if not [write for write in writes if write.key.startswith(CATALOG)]:  # faster than `any`
        return None
    try:
        catalogs = _catalogs_in(writes)
    except InvalidArgument:
        return Answer(Code.BAD_COMMAND)
    prepared = _catalogs_in([each for part in held.txns.stored_parts(rows) for each in part.writes])
    for prefix, indexes in catalogs.items():
        # Only another piece of this transaction can have prepared the same catalog.
        if prefix in prepared or not all(_may_follow(machine, held, rows, new) for new in indexes):
            return Answer(Code.BAD_COMMAND)
    existing = {head for head, each in held.indexes.by_head.items() if each.prefix not in catalogs}
    written = {index.head for each in (*catalogs.values(), *prepared.values()) for index in each}
    adds_index = any(
        new.head not in held.indexes.by_head for each in catalogs.values() for new in each
    )
    is_over_limit = adds_index and len(existing | written) > INDEXES_MAX
    return Answer(Code.TOO_MANY_INDEXES) if is_over_limit else None


def _catalogs_in(writes: Sequence[KeyWrite | Addition]) -> dict[bytes, tuple[Index, ...]]:
    """Return the indexes that each prefix has after these writes, if they change its catalog."""
    return {
        prefix: decode_catalog(prefix, None if write.op is Op.DELETE else write.value)
        for write in writes
        if write.key.startswith(CATALOG)
        and not isinstance(write, Addition)
        and (prefix := prefix_of(write.key)) is not None
    }


def _may_follow(machine: OwnedShards, held: HeldShard, rows: Rows, new: Index) -> bool:
    """Return whether the shard's rows are right for an index in a new catalog.

    Otherwise, a client could leave entries whose records are gone, which a listing cannot read.
    """
    old = held.indexes.by_head.get(new.head)
    is_building = not new.state.has_all_entries
    has_work_left = rows.get(_progress_key(machine, held, new.head)) is not None
    if old is None:
        return is_building and not has_work_left
    is_same = (old.fields, old.is_unique) == (new.fields, new.is_unique)
    is_same = is_same and old.definitions == new.definitions
    return is_same and (is_building or not has_work_left)


def after_writes(
    machine: OwnedShards, held: HeldShard, writes: Sequence[KeyWrite | Addition], rows: Rows
) -> None:
    """Adopt the catalogs that a transaction has just written, if any."""
    if not [write for write in writes if write.key.startswith(CATALOG)]:  # faster than `any`
        return
    before = held.indexes.by_head
    held.indexes.load(rows)
    after = held.indexes.by_head
    for head in [*before, *after]:
        if (head in before) != (head in after):
            _store_progress(held, rows, _progress_key(machine, held, head), b"")
    held.lock_entries(rows)


def step(machine: OwnedShards, held: HeldShard, command: IndexStep, rows: Rows) -> Answer:
    """Do the next piece of an index's build or cleanup.

    The result's details are the number of rows examined, and 1 if the shard has finished. Both are
    0 if a new index has met a misfit, which its build never passes.
    """
    catalog = row_head(CATALOG, command.prefix) + shard_tags(machine.nshards)[held.id]
    if catalog in held.txns.write_locks:
        return LOCKED  # The change may have committed, and then the shard has work to do.
    head = row_head(ENTRY, command.prefix) + command.id
    progress_key = _progress_key(machine, held, head)
    progress = rows.get(progress_key)
    if progress is None:
        return Answer(Code.OK, (0, 1))
    cursor, index = progress[ROW_OVERHEAD_BYTES:], held.indexes.by_head.get(head)
    if index is None:
        examined, resume = _clean_up(held, rows, head, cursor, command.keys_max)
    else:
        found, resume = _next_rows(held, rows, index.prefix, cursor, command.keys_max)
        examined, has_misfits = _add_entries(held, rows, index, found)
        if examined < len(found.rows):
            resume = found.rows[examined][0]
        if has_misfits and index.definitions and index.state is IndexState.BUILDING:
            return Answer(Code.OK, (0, 0))
    if resume is None:
        rows.delete(progress_key)
    elif examined:
        _store_progress(held, rows, progress_key, resume)
    else:
        return LOCKED
    return Answer(Code.OK, (examined, int(resume is None)))


def _add_entries(held: HeldShard, rows: Rows, index: Index, found: RangeHead) -> tuple[int, bool]:
    """Write the entries of the first rows. Return their number, and whether one is a misfit."""
    has_misfits, indexes, written = False, [index], 0
    for examined, (key, row) in enumerate(found.rows):
        if written >= ENTRIES_PER_STEP:
            return examined, has_misfits
        if form_of(key) is None:
            entries = held.indexes.add(rows, indexes, key, row)
            written += sum(map(len, entries))
            if first_unfit(indexes, entries, row[ROW_OVERHEAD_BYTES:]) is not None:
                has_misfits = True
    return len(found.rows), has_misfits


def _clean_up(
    held: HeldShard, rows: Rows, head: bytes, cursor: bytes, keys_max: int
) -> tuple[int, bytes | None]:
    examined = 0
    for kind in (ENTRY, GUARD, REVERSE):  # in key order, so that one cursor serves them all
        found, resume = _next_rows(held, rows, with_kind(kind, head), cursor, keys_max)
        for key, _ in found.rows:
            rows.delete(held.data_prefix + key)
        examined += len(found.rows)
        if resume is not None:
            return examined, resume
    return examined, None


def _next_rows(
    held: HeldShard, rows: Rows, prefix: bytes, cursor: bytes, keys_max: int
) -> tuple[RangeHead, bytes | None]:
    """Return the first rows of a prefix from `cursor` on, and where the next ones start (I5)."""
    base, start = held.data_prefix, max(prefix, cursor)
    locked = [key for key in held.txns.write_locks if key >= start and key.startswith(prefix)]
    lo = base + start
    hi = base + min(locked) if locked else max(lo, after_prefix(base + prefix))
    (found,) = heads(rows, [(lo, hi)], keys_max, keys_max * BYTES_PER_KEY, DATA_KEY_BYTES)
    if not found.is_complete:
        return found, found.rows[-1][0] + b"\0"
    return found, min(locked, default=None)


def _progress_key(machine: OwnedShards, held: HeldShard, head: bytes) -> bytes:
    return held.data_prefix + with_kind(PROGRESS, head) + shard_tags(machine.nshards)[held.id]


def _store_progress(held: HeldShard, rows: Rows, row_key: bytes, cursor: bytes) -> None:
    version = held.highest + 1
    held.record_version(version, rows)
    rows.put(row_key, encode_row(version, cursor))
