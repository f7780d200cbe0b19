"""What a replica's state would come to if all of its log were committed; nothing is changed.

A group that is recovered keeps its survivor's whole log (`protocol/recovery.py`). But a replica
without a leader cannot apply entries that it does not know to be committed. So before an operator
decides, those entries are applied to a state machine made for this purpose, whose writes stay in
memory above the replica's rows.
"""

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar, get_args

from raft.disk.overlay import Overlay
from raft.host.replica import Replica
from raft.host.rsm import Machine, decode_entry
from raft.types import EntryKind, Index
from shardkv.errors import InvalidArgument
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import (
    Batch,
    ExpireSessions,
    HintedWrite,
    Lifetimes,
    Mutation,
    OpenSession,
    OpenSessionFor,
    PassTime,
    TrackKeys,
    Transaction,
)

PAGE_BYTES: Final = 256 * 1024

_OF_CLIENTS: Final = (
    Mutation, Batch, OpenSession, OpenSessionFor, ExpireSessions, PassTime, HintedWrite, TrackKeys,
    *get_args(Transaction), *get_args(Lifetimes),
)  # fmt: skip

M = TypeVar("M", bound=Machine)


class ReplicaAdvanced(Exception):
    """The replica has applied or received something meanwhile: ask again."""


async def replay_log(
    replica: Replica, machine: M, wanted: Callable[[bytes], bool] = lambda _: True
) -> M:
    """`machine`, a new one, brought to where the replica's log ends.

    Args:
        wanted: Which commands matter; the others are passed over.

    Raises:
        ReplicaAdvanced: the replica has a leader and goes on, or is taking in a snapshot.
        StopReplica: a command of a newer format.
    """
    log, applied, end = replica.core.log, replica.applied, replica.core.log.last
    if replica.installing:
        raise ReplicaAdvanced
    rows = Overlay(replica.store.reader)
    machine.reload(rows)
    index = applied
    while index < end.index:
        for entry in log.slice(Index(index + 1), Index(end.index + 1), PAGE_BYTES):
            index = entry.index
            if entry.kind is EntryKind.COMMAND:
                for command in filter(wanted, decode_entry(entry)):
                    machine.apply(index, command, rows)
        await asyncio.sleep(0)  # others are served between two pages
        if replica.installing or (replica.applied, log.last) != (applied, end):
            raise ReplicaAdvanced
    return machine


def concerns_shards(command: bytes) -> bool:
    """Whether a store's command is a configuration or a step of a hand-over. Clients' writes move
    no shard, and can be passed over."""
    try:
        decoded = decode(command)
    except InvalidArgument:
        return False
    return not isinstance(decoded, _OF_CLIENTS)
