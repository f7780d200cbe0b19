"""Read-only inspection of the replicas in a stopped node's directory.

Opening a LevelDB database modifies it, and opening a node's log store updates its boot number. The
log database and the promise are therefore copied to a temporary directory, and the copy is opened
and verified entry by entry.
"""

import asyncio
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from raft import file_checks
from raft.core.codec import decode_membership
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.log_store import LogStore
from raft.disk.records import APPLICATION
from raft.types import EntryKind, GroupId, Membership
from shardkv.common.limits import MIB
from shardkv.datadir import node_directory
from shardkv.errors import ShardKVError
from shardkv.protocol.recovery import SurvivingReplica, voters_of
from shardkv.util.text import quoted

SPARE_BYTES: Final = 16 * MIB
"""Space needed in addition to the copy, for the promise and for LevelDB compactions."""


class InsufficientSpace(ShardKVError):
    """There is not enough free space for the temporary copy, so nothing was read."""


class DirectoryContents(NamedTuple):
    """A summary of the contents of a node's directory."""

    directory: Path
    cluster: bytes  # the cluster ID
    replicas: tuple[SurvivingReplica, ...]
    hinted_keys: int = 0  # number of keys with undelivered hinted writes


def read(directory: Path) -> DirectoryContents:
    """Return every replica in a node's directory, with the position of its log.

    Raises:
        DataUnusable: The directory contains no node, or its log is damaged or behind its promise.
        DataInUse: The node is running.
        InsufficientSpace: There is not enough space for the temporary copy.
    """
    lock = node_directory.NodeLock(directory)
    try:
        with TemporaryDirectory(prefix="shardkv-") as temp:
            copy = Path(temp)
            _check_free_space(directory, copy)
            shutil.copytree(
                directory / node_directory.LOG_DATABASE, copy / node_directory.LOG_DATABASE
            )
            for name in node_directory.PROMISES:
                if file_checks.exists(directory / name):
                    shutil.copy(directory / name, copy / name)
            return DirectoryContents(directory, *asyncio.run(_read(copy)))
    finally:
        lock.release()


def _check_free_space(directory: Path, copy: Path) -> None:
    """Check for space: a truncated copy looks damaged, and the node might be abandoned."""
    sizes = [(path.suffix, path.stat().st_size) for path in _files(directory)]
    # Opening the copy rewrites the contents of LevelDB's WAL as tables.
    needed = sum(size * (2 if suffix == ".log" else 1) for suffix, size in sizes) + SPARE_BYTES
    free = shutil.disk_usage(copy).free
    if free < needed:
        raise InsufficientSpace(
            f"{copy.parent} has {free // MIB} MiB free, but a temporary copy of the log in "
            f"{quoted(directory)} requires {needed // MIB + 1} MiB: set TMPDIR to a "
            "directory with more free space"
        )


def _files(directory: Path) -> list[Path]:
    return file_checks.files_under(directory / node_directory.LOG_DATABASE)


async def _read(copy: Path) -> tuple[bytes, tuple[SurvivingReplica, ...], int]:
    disk = LevelDB.open(copy / node_directory.LOG_DATABASE, LOG_OPTIONS, trust_log=True)
    promises = node_directory.PromiseFiles(copy)
    try:
        store = await LogStore.open(disk, promises.slots)
        found = tuple(_read_survivor(store, record.gid) for record in store.replicas())
        await store.close()
        hinted_keys = sum(1 for _ in disk.range(APPLICATION, bytes([APPLICATION[0] + 1])))
        return store.identity.cluster, found, hinted_keys
    finally:
        promises.close()
        await disk.close()


def last_membership(store: LogStore, gid: GroupId) -> Membership:
    """Read and verify the log of a stopped replica, and return its latest membership."""
    saved = store.load(gid)
    membership = saved.start.membership
    for entry in saved.entries:
        if entry.kind is EntryKind.MEMBERSHIP:
            membership = decode_membership(entry.data)
    return membership


def _read_survivor(store: LogStore, gid: GroupId) -> SurvivingReplica:
    membership = last_membership(store, gid)
    record, last = store.record(gid), store.last(gid)
    return SurvivingReplica(
        node=store.identity.node,
        boot=0,
        gid=gid,
        uuid=record.uuid,
        replica=record.replica,
        term=store.hard_state(gid).term,
        last_index=last.index,
        last_term=last.term,
        commit=store.start(gid).last.index,
        applied=0,
        leads=0,
        leader="",
        stopped="",
        voters=voters_of(membership.voters),
        outgoing=voters_of(membership.outgoing),
    )
