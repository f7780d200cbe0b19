"""Reject, at startup, a directory whose feature level this version does not support.

Invariant: a replica's level is durable no later than any data of that level. `RaiseFeatureLevel`
precedes such data in the log, which keeps the entry until the configuration row has been flushed.
A snapshot or a restore installs that row with the data. So after any crash, the level is in the
row or in the unapplied part of the log. Later versions must keep both encodings.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from raft.disk.data_store import ReplicaData
from raft.disk.log_store import LogStore
from raft.disk.records import UPGRADE_ADVICE
from raft.errors import DataUnusable, StopReplica, UnreadableValue
from raft.host.rsm import decode_entry
from raft.ports import Disk
from raft.types import EntryKind, GroupId, Index
from shardctrler.types import CONTROLLER
from shardkv.group.statemachine.rows import CONFIG_KEY
from shardkv.protocol.command_codec import NEWEST_FORMAT, encode
from shardkv.protocol.commands import RaiseFeatureLevel

PAGE_BYTES: Final = 256 * 1024
_NEWER: Final = {encode(RaiseFeatureLevel(level)): level for level in range(NEWEST_FORMAT + 1, 256)}


async def check_levels(log_store: LogStore, data_disk: Disk) -> None:
    """Raise `DataUnusable` if a group is at a newer level than this version supports."""
    for gid, _, _, incarnation in log_store.replicas():
        if gid == CONTROLLER:
            continue
        data = ReplicaData(data_disk, gid)
        level = 0
        applied = 0
        with suppress(UnreadableValue):  # the replica will stop and report it
            if data.incarnation == incarnation and (row := data.get(CONFIG_KEY)):
                level, applied = row[0], data.applied.index
        with suppress(StopReplica):  # the replica will stop at that entry and report it
            async for commands in logged_commands(log_store, gid, applied):
                level = max([level, *(_NEWER[one] for one in commands if one in _NEWER)])
        if level > NEWEST_FORMAT:
            raise DataUnusable(
                f"group {gid}: the data is at feature level {level}, but this version supports "
                f"levels up to {NEWEST_FORMAT}. {UPGRADE_ADVICE}"
            )


async def logged_commands(
    log_store: LogStore, gid: GroupId, after: int = 0
) -> AsyncIterator[list[bytes]]:
    """Yield the commands of each entry after the index `after`, whether committed or not."""
    index = max(after, log_store.start(gid).last.index) + 1
    end = Index(log_store.last(gid).index + 1)
    while index < end:
        for entry in log_store.read(gid, Index(index), end, PAGE_BYTES):
            index = entry.index + 1
            if entry.kind is EntryKind.COMMAND:
                yield decode_entry(entry)
        await asyncio.sleep(0)  # let the node serve RPCs during the scan
