"""Damages embedded stores, and reads what a rescue has left of them."""

import asyncio
import hashlib
import shutil
from collections.abc import Iterable
from pathlib import Path
from random import Random

import shardkv
from raft.disk.data_store import ReplicaData
from raft.host.rsm import encode_entry
from raft.types import Entry, EntryKind, SnapshotMeta
from shardkv.datadir import node_directory
from shardkv.embedded.single_node import open_node
from shardkv.node.promotion import GROUP
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Command
from shardkv.rescue.report import Reason, read_lost_keys

OWN_FILE_BYTES = 200_000
BATCHED_BYTES = 2000


def value_of(name: str, size: int) -> bytes:
    """Return bytes that occur in no other value."""
    return Random(name).randbytes(size)


def put_batch(kv: shardkv.Store, prefix: str, count: int = 100) -> dict[str, bytes]:
    """Write keys whose values share a batch file, and flush them."""
    for filler in range(2):  # A store uses batch files only after its first large batch.
        kv.put_many({f"filler/{n}": value_of(f"{filler} {n}", BATCHED_BYTES) for n in range(100)})
        kv.compact()
    values = {f"{prefix}{n}": value_of(f"{prefix}{n}", BATCHED_BYTES) for n in range(count)}
    kv.put_many(values)
    kv.compact()
    return values


def crash_image(store: Path, copy: Path) -> Path:
    """Copy an open, idle store. The copy is what a kill would leave, without hard links."""
    return shutil.copytree(store, copy)


def files_with(directory: Path, value: bytes, pattern: str = "*") -> list[Path]:
    found = [file for file in directory.glob(pattern) if value[-64:] in file.read_bytes()]
    assert found, f"no file in {directory} has the value"
    return found


def flip_bit(directory: Path, value: bytes, pattern: str = "*") -> None:
    """Damage the end of a value in every file that has it."""
    for file in files_with(directory, value, pattern):
        content = bytearray(file.read_bytes())
        content[content.rindex(value[-64:]) + 8] ^= 1
        file.write_bytes(content)


def fingerprints(directory: Path) -> dict[Path, tuple[int, int, bytes]]:
    """Return what any change to a tree would alter, even a new hard link."""
    return {
        path: (
            path.lstat().st_mtime_ns,
            path.lstat().st_ctime_ns,
            hashlib.sha256(path.read_bytes()).digest() if path.is_file() else b"",
        )
        for path in (directory, *directory.rglob("*"))
    }


def rows_in(kv: shardkv.Store) -> dict[str, tuple[bytes, int]]:
    """Return the value and the version of every key."""
    return {row.key.decode(): (row.value, row.version) for row in kv.list("", values=True)}


def rows_of(store: Path) -> dict[str, tuple[bytes, int]]:
    with shardkv.open(store) as kv:
        return rows_in(kv)


def without(
    rows: dict[str, tuple[bytes, int]], keys: Iterable[str]
) -> dict[str, tuple[bytes, int]]:
    return {key: rows[key] for key in rows.keys() - set(keys)}


def lost_in(store: Path) -> dict[str, Reason]:
    return {lost.key.decode(errors="replace"): lost.reason for lost in read_lost_keys(store)}


def flush(store: Path, *, trims_log: bool) -> None:
    """Store the logged writes of a closed store in a new table, without a compaction."""

    async def run() -> None:
        async with open_node(store, is_shared=True) as node:  # which keeps the sessions
            await node.assembly.host._data_disk.flush()
        databases = await node_directory.open_databases(store, node_directory.identity(store))
        try:
            if trims_log:
                data = ReplicaData(databases.data_disk, GROUP)
                list(databases.log_store.load(GROUP).entries)
                await databases.log_store.compact(
                    GROUP, SnapshotMeta(data.applied, data.membership)
                )
        finally:
            await databases.close()

    asyncio.run(run())


def append_to_log(store: Path, *commands: Command) -> int:
    """Add an entry for each command to the log of a closed store, and return the last index."""

    async def append() -> int:
        databases = await node_directory.open_databases(store, node_directory.identity(store))
        try:
            log = databases.log_store
            list(log.load(GROUP).entries)
            for command in commands:
                index, term = log.last(GROUP)
                entry = Entry(index + 1, term, EntryKind.COMMAND, encode_entry([encode(command)]))
                await log.save(GROUP, None, [entry])
            return log.last(GROUP).index
        finally:
            await databases.close()

    return asyncio.run(append())
