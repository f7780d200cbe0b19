"""One step of a range delete: a `DeleteRange` command removes the first keys of a shard's range.

A step has the following properties:

1. *It is bounded.* It examines at most `keys_max` keys, and stops early if their values are large
   or they have many entries in indexes.
2. *It is applied at most once* (C3, C5). The session records the count and the next start key like
   the versions of a batch (`batches.py`), so a retry gets the same result from any leader and from
   the shard's next owner. The sum over all steps is therefore exact.
3. *It leaves the same rows as single deletes would*, including tombstones for hinted writes. TTL
   records and file chunks are collected in the same way afterward.
4. *It never passes a key that a transaction has locked*, even one that does not exist yet: its
   client may already have been told that the transaction committed. The step ends before that key.
   If it could make no progress, it is rejected like a single delete, and the client retries.
5. *It touches only keys that start with `prefix`*, whatever `start` and `end` are, so authorizing
   the prefix is sufficient.
6. *It deletes only users' keys* (`protocol/internal_keys.py`), from feature level 7 on. A command
   of format 7 stops at a row that needs other shards, and defers it to the client
   (`shardkv/client/range_delete.py`). A command of format 6, as old logs hold them, keeps such a
   row if it may be internal, and leaves a deleted head's segments to the gateway's sweep.

Every replica must select the same keys, so the rules depend only on the command and on the group's
feature level (`old_rules.py`). A leader admits no new step below level 7.
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from raft.disk.range_heads import heads
from raft.ports import Reader, Rows
from shardkv.common.limits import KIB
from shardkv.group.statemachine.indexes import ENTRIES_PER_STEP
from shardkv.group.statemachine.old_rules import USER_KEYS_LEVEL, spared_at_level_6
from shardkv.group.statemachine.range_checks import visible_rows
from shardkv.group.statemachine.rows import (
    DATA,
    DATA_KEY_BYTES,
    ROW_OVERHEAD_BYTES,
    after_prefix,
    row_version,
    row_versions,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.commands import DeleteRange
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.internal_keys import HOME, RowKind, are_ordinary, form_of, is_specific
from shardkv.protocol.redis_segments import LEGACY_HEAD, TREE_HEAD

BYTES_PER_KEY: Final = 4 * KIB
"""A step ends once it has read this many bytes for each key that it may examine."""
_HEADS: Final = (TREE_HEAD, LEGACY_HEAD)


class _Action(Enum):
    DELETE = auto()
    SKIP = auto()
    DEFER = auto()


class Step(NamedTuple):
    """What one command does."""

    keys: list[bytes]
    """The keys to delete."""
    highest: int
    """The highest version among them."""
    resume: bytes | None
    is_deferred: bool


def delete_step(held: HeldShard, command: DeleteRange, rows: Rows, level: int) -> Step | None:
    """Delete the first keys of the range. Return None if a lock prevents any progress."""
    indexes = len(held.indexes.overlapping(command.prefix))
    if command.keys_max * indexes > ENTRIES_PER_STEP:
        command = command._replace(keys_max=max(1, ENTRIES_PER_STEP // indexes))
    step = _plan_step(held, command, rows, level)
    if step is not None:
        held.record_deleted_version(step.highest, rows)
        base, is_tracking = held.data_prefix, held.history.tracks_any
        counter_max = held.indexes.entries_deleted + ENTRIES_PER_STEP
        for at, key in enumerate(step.keys):
            if held.indexes.entries_deleted >= counter_max:  # Only lists have that many.
                return Step(step.keys[:at], step.highest, key, False)
            rows.delete(base + key)
            if is_tracking:
                held.add_tombstone(key, rows)
    return step


def _plan_step(held: HeldShard, command: DeleteRange, rows: Reader, level: int) -> Step | None:
    base = held.data_prefix
    lo = base + max(command.prefix, command.start)
    hi = held.prefix + after_prefix(DATA + command.prefix)
    if command.end is not None:
        hi = min(hi, base + command.end)
    txns = held.txns
    locked = [
        key for key in txns.write_locks if lo <= base + key < hi and _may_be_deleted(key, level)
    ]
    resume = min(locked) if locked else None
    if resume is not None:
        hi = base + resume

    to_delete: list[bytes] = []
    examined = highest = 0
    bytes_left = command.keys_max * BYTES_PER_KEY
    is_blocked = resume is not None
    has_locks = txns.has_locks
    if lo < (end := min(hi, base + HIDDEN)):
        # If none of these rows is special, the loop below would delete them all, at twice the cost.
        # It then only continues behind them.
        (head,) = heads(rows, [(lo, end)], command.keys_max, bytes_left, DATA_KEY_BYTES)
        keys = [key for key, _ in head.rows]
        has_heads = any(row.startswith(_HEADS, ROW_OVERHEAD_BYTES) for _, row in head.rows)
        has_locked = has_locks and any(held.is_locked(rows, key) for key in keys)
        if are_ordinary(keys) and not has_heads and not has_locked:
            to_delete = keys
            examined = len(keys)
            bytes_left = bytes_left - head.size
            highest = max(row_versions(keys, [row for _, row in head.rows]), default=0)
            lo = end if head.is_complete else base + keys[-1] + b"\0"
    for row_key, row in visible_rows(rows.range, base, lo, hi):
        key = row_key[DATA_KEY_BYTES:]
        if examined == command.keys_max or bytes_left <= 0:
            resume = key
            break
        action = _action(held, command, rows, level, key, row)
        if action is _Action.DEFER:
            return Step(to_delete, highest, key, True)
        if action is _Action.DELETE:
            if has_locks and held.is_locked(rows, key):
                resume, is_blocked = key, True
                break
            to_delete.append(key)
            version = row_version(row_key, row)
            if version > highest:
                highest = version
        examined += 1
        bytes_left -= len(row)
    return None if is_blocked and not examined else Step(to_delete, highest, resume, False)


def _action(
    held: HeldShard, command: DeleteRange, rows: Reader, level: int, key: bytes, row: bytes
) -> _Action:
    """Decide what happens to a row in the range."""
    if level < USER_KEYS_LEVEL:
        return _Action.SKIP if spared_at_level_6(key) else _Action.DELETE
    form = form_of(key)
    if form is not None and form.level <= level:
        # The client removes the segments of a home whose head is gone. It also knows the whole
        # range, whereas `start` is only a cursor.
        needs_range = form.original is not None and not is_specific(command.prefix)
        if command.defers and (form is HOME or needs_range):
            return _Action.DEFER
        has_ttl = held.ttls.lookup(rows, key, row_version(key, row)) is not None
        if form.classify(key, row[ROW_OVERHEAD_BYTES:], has_ttl) is not RowKind.USER:
            return _Action.SKIP
    is_head = command.defers and row.startswith(_HEADS, ROW_OVERHEAD_BYTES)
    return _Action.DEFER if is_head else _Action.DELETE


def _may_be_deleted(key: bytes, level: int) -> bool:
    """Return False if a key's name alone protects it."""
    if level < USER_KEYS_LEVEL:
        return not spared_at_level_6(key)
    form = form_of(key)
    if form is None or form.level > level:
        return True
    return form.classify(key, None, None) is not RowKind.INTERNAL
