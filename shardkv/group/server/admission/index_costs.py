"""What indexes and appends cost every replica, as estimated by the leader.

A short write may change the entries of dozens of indexes or of a long list. An append of one byte
makes a replica rewrite the whole value, and parse it if it is indexed. The leader adds such work to
the weight of a command (`weights.py`). No other write parses a large old record
(`statemachine/indexes.py`).

A command is applied in one step, so the leader refuses one whose appends exceed
`APPENDED_BYTES_MAX`. **Invariant: a refusal never contradicts a result.** It is not recorded, and
concerns only this attempt. A command whose result is recorded is therefore admitted, and the whole
frame is refused as invalid, after which the client isolates the command, and reports an unknown
outcome or asks the home shard if an earlier attempt may still be applied.
"""

from collections.abc import Sequence
from typing import Final

from labrpc.errors import Refused
from raft.disk.overlay import Overlay
from raft.ports import Reader
from shardkv.common.limits import (
    APPENDED_BYTES_MAX,
    INDEX_LIST_ITEMS_MAX,
    INDEXED_APPEND_FACTOR,
    MIB,
    VALUE_BYTES_MAX,
)
from shardkv.group.statemachine.idempotency import IdempotencyTable
from shardkv.group.statemachine.indexes import ENTRIES_PER_STEP
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    ClientRequest,
    Commit,
    DeleteRange,
    Finish,
    HintedWrite,
    Mutation,
    Op,
    Participant,
    Prepare,
)
from shardkv.protocol.indexes import Index

FREE_INDEXES: Final = 4
"""A write to this many indexes costs about two plain ones, which other limits already bound."""
FREE_WRITES: Final = APPENDED_BYTES_MAX // VALUE_BYTES_MAX
"""Without an index, this many writes cannot exceed the limit, so their keys are not read."""
WRITTEN_ENTRY_WEIGHT: Final = 96
"""What a write counts for each further entry, in bytes. It replaces an old one with a new one."""
DELETED_ENTRY_WEIGHT: Final = 16
"""The same for each entry that a step of a range delete may remove."""
APPENDED_BYTES_PER_WEIGHT: Final = 64
_TOO_MUCH_APPENDED: Final = (
    "the values that result from the appends of a batch or transaction are limited to "
    f"{APPENDED_BYTES_MAX // MIB} MiB in total, or "
    f"{APPENDED_BYTES_MAX // INDEXED_APPEND_FACTOR // MIB} MiB of indexed records; "
    "make fewer appends at a time"
)


def index_weight(machine: StoreMachine, command: ClientRequest, rows: Reader | None) -> int:
    """Return what a command's indexes and appends count toward the size of its entry, in bytes.

    Args:
        rows: The applied rows, or None to assume that the command appends to the largest records.

    Raises:
        Refused: According to `rows`, the command is new and its appends exceed the limit.
    """
    shards = machine.shards
    if isinstance(command, Commit):
        count = 0
        for shard, _, writes in command.parts:
            count += len(writes)
            if count > FREE_WRITES or (writes and shards[shard].indexes.prefixes):
                return _weight_of_writes(machine, command, command.parts, rows)
        return 0
    held = shards[command.shard]
    if isinstance(command, Batch | Prepare):
        writes = command.writes
        if len(writes) <= FREE_WRITES and not held.indexes.prefixes:
            return 0
    elif not held.indexes.prefixes:
        return 0
    elif isinstance(command, Mutation | HintedWrite):
        if command.op is not Op.APPEND and not _may_have_many_entries(held):
            return 0
        writes = (BatchWrite(command.op, command.key, command.value or b""),)
    elif isinstance(command, Finish) and command.committed:  # Any locked key may get an append.
        keys = [key for key, id_ in held.txns.write_locks.items() if id_ == command.id]
        writes = tuple([BatchWrite(Op.APPEND, key) for key in keys if held.indexes.covering(key)])
    elif isinstance(command, DeleteRange):
        indexes = held.indexes.overlapping(command.prefix)
        entries = command.keys_max * _count_entries(indexes, INDEX_LIST_ITEMS_MAX)
        return DELETED_ENTRY_WEIGHT * min(entries, ENTRIES_PER_STEP)
    else:
        return 0
    return _weight_of_writes(machine, command, [Participant(command.shard, (), writes)], rows)


def _weight_of_writes(
    machine: StoreMachine, command: ClientRequest, parts: Sequence[Participant], rows: Reader | None
) -> int:
    weight = appended = 0
    for shard, _, writes in parts:
        held = machine.shards[shard]
        has_many = _may_have_many_entries(held)
        sizes: dict[bytes, int] = {}  # of the values that earlier writes have left
        for write in writes:
            key = write.key
            if has_many:
                count = _changed_entries(held, write, rows)
                weight += WRITTEN_ENTRY_WEIGHT * max(0, count - FREE_INDEXES)
            if isinstance(write, Addition):
                sizes[key] = 0
            elif write.op is not Op.APPEND:
                sizes[key] = len(write.value)
            elif appended <= APPENDED_BYTES_MAX:  # Beyond that, reading on would itself stall.
                old = sizes[key] if key in sizes else _stored_bytes(held.data_prefix + key, rows)
                size = sizes[key] = old + len(write.value)
                appended += size * INDEXED_APPEND_FACTOR if held.indexes.covering(key) else size
    if appended > APPENDED_BYTES_MAX and rows is not None and _is_new(machine, command, rows):
        raise Refused("INVALID_ARGUMENT", _TOO_MUCH_APPENDED)
    return weight + appended // APPENDED_BYTES_PER_WEIGHT


def _may_have_many_entries(held: HeldShard) -> bool:
    return len(held.indexes.by_head) > FREE_INDEXES or held.indexes.has_lists


def _changed_entries(held: HeldShard, write: BatchWrite | Addition, rows: Reader | None) -> int:
    """Estimate the entries of a record before or after a write, whichever are more."""
    indexes, items = held.indexes.covering(write.key), INDEX_LIST_ITEMS_MAX
    if rows is not None and any(index.has_list for index in indexes):
        old = rows.get(held.data_prefix + write.key) or b""
        new = b"" if isinstance(write, Addition) else write.value
        # The commas between the outermost brackets limit the length of every list.
        commas = [each.count(b",", each.find(b"["), each.rfind(b"]")) for each in (old, new)]
        items = min(items, max(commas) + 1)
    return _count_entries(indexes, items)


def _count_entries(indexes: Sequence[Index], items: int) -> int:
    return sum([items if index.has_list else 1 for index in indexes])


def _stored_bytes(row_key: bytes, rows: Reader | None) -> int:
    if rows is None:
        return VALUE_BYTES_MAX
    row = rows.get(row_key)
    return 0 if row is None else len(row) - ROW_OVERHEAD_BYTES


def _is_new(machine: StoreMachine, command: ClientRequest, rows: Reader) -> bool:
    """Return whether a command is a batch or a transaction that has no recorded result."""
    if not isinstance(command, Batch | Commit | Prepare) or not machine.is_fresh(rows, command):
        return False
    if isinstance(command, Prepare) or command.idempotency_key is None:
        return True
    table = IdempotencyTable(Overlay(rows), machine.shards[command.shard].prefix)
    return table.lookup(command.idempotency_key, b"") is None
