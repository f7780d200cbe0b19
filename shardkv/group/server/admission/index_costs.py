"""What maintaining indexes costs every replica, as estimated by the leader.

A short write may change the entries of dozens of indexes, and an append of one byte makes a replica
parse the whole record. The leader adds such work to the weight of a command (`check_costs.py`).
"""

from collections.abc import Sequence
from typing import Final

from raft.ports import Reader
from shardkv.group.statemachine.range_delete import ENTRIES_PER_STEP
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.limits import VALUE_BYTES_MAX
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    ClientRequest,
    Commit,
    DeleteRange,
    HintedWrite,
    Mutation,
    Op,
    Prepare,
)

FREE_INDEXES: Final = 4
"""A write to this many indexes costs about two plain ones, which other limits already bound."""
WRITTEN_ENTRY_WEIGHT: Final = 96
"""What a write counts for each further index, in bytes. It replaces an old entry with a new one."""
DELETED_ENTRY_WEIGHT: Final = 16
"""The same for each entry that a step of a range delete may remove."""
PARSED_BYTES_PER_WEIGHT: Final = 4


def index_weight(machine: StoreMachine, command: ClientRequest, rows: Reader | None) -> int:
    """Return what a command's index work counts toward the size of its entry, in bytes.

    Args:
        rows: The applied rows, or None to assume that the command appends to the largest records.
    """
    shards = machine.shards
    if isinstance(command, Commit):
        weight = 0
        for shard, _, writes in command.parts:
            if writes and shards[shard].indexes.prefixes:
                weight += _weight_of_writes(shards[shard], writes, rows)
        return weight
    held = shards[command.shard]
    if not held.indexes.prefixes:
        return 0
    if isinstance(command, Mutation | HintedWrite):
        if command.op is not Op.APPEND and len(held.indexes.by_head) <= FREE_INDEXES:
            return 0
        return _weight_of_writes(held, (BatchWrite(command.op, command.key),), rows)
    if isinstance(command, Batch | Prepare):
        return _weight_of_writes(held, command.writes, rows)
    if isinstance(command, DeleteRange):
        entries = command.keys_max * len(held.indexes.overlapping(command.prefix))
        return DELETED_ENTRY_WEIGHT * min(entries, ENTRIES_PER_STEP)
    return 0


def _weight_of_writes(
    held: HeldShard, writes: Sequence[BatchWrite | Addition], rows: Reader | None
) -> int:
    indexes, weight = held.indexes, 0
    has_many = len(indexes.by_head) > FREE_INDEXES
    for write in writes:
        is_append = isinstance(write, BatchWrite) and write.op is Op.APPEND
        if (has_many or is_append) and (count := len(indexes.covering(write.key))):
            weight += WRITTEN_ENTRY_WEIGHT * max(0, count - FREE_INDEXES)
            if is_append:
                weight += _stored_bytes(held, write.key, rows) // PARSED_BYTES_PER_WEIGHT
    return weight


def _stored_bytes(held: HeldShard, key: bytes, rows: Reader | None) -> int:
    return VALUE_BYTES_MAX if rows is None else len(rows.get(held.data_prefix + key) or b"")
