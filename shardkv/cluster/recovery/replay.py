"""Preview the state that a replica would reach if its whole log were committed.

A recovered group keeps its survivor's whole log (`protocol/recovery.py`), but a replica without a
leader cannot apply entries that it does not know to be committed. To show the operator the result
in advance, this module applies those entries to a scratch state machine. Its writes stay in an
in-memory overlay, so the replica is not modified.
"""

import asyncio
from collections.abc import Callable
from typing import Final, get_args

from raft.disk.overlay import Overlay
from raft.host.replica import Replica
from raft.host.rsm import Machine, decode_entry
from raft.types import EntryKind, Index
from shardkv.errors import InvalidArgument
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import (
    AdvanceShardAge,
    Batch,
    DeleteRange,
    ExpireSessions,
    HintedWrite,
    Mutation,
    NoteIdleSessions,
    OpenSession,
    OpenSessionFor,
    RaiseVersions,
    TrackKeys,
    Transaction,
    TtlCommand,
)

PAGE_BYTES: Final = 256 * 1024

_CLIENT_COMMANDS: Final = (
    Mutation, Batch, OpenSession, OpenSessionFor, ExpireSessions, AdvanceShardAge,
    HintedWrite, TrackKeys, RaiseVersions, NoteIdleSessions,
    DeleteRange, *get_args(Transaction), *get_args(TtlCommand),
)  # fmt: skip


class ReplicaAdvanced(Exception):
    """The replica applied or received entries during the replay. The caller should retry."""


async def replay_log[M: Machine](
    replica: Replica, machine: M, wanted: Callable[[bytes], bool] = lambda _: True
) -> M:
    """Advance a new `machine` to the end of the replica's log and return it.

    Args:
        wanted: Selects the commands to apply. The others are skipped.

    Raises:
        ReplicaAdvanced: The replica is making progress under a leader, or is installing a snapshot.
        StopReplica: The log contains a command in a newer format.
    """
    log = replica.core.log
    applied = replica.applied
    end = replica.core.log.last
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
        await asyncio.sleep(0)  # Yield to the event loop between pages.
        if replica.installing or (replica.applied, log.last) != (applied, end):
            raise ReplicaAdvanced
    return machine


def concerns_shards(command: bytes) -> bool:
    """Return whether a command is a configuration change or a shard migration step.

    Client writes move no shards and can be skipped.
    """
    try:
        decoded = decode(command)
    except InvalidArgument:
        return False
    return not isinstance(decoded, _CLIENT_COMMANDS)
