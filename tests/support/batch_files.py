"""A database that gives even small batches a file, so that tests can create many."""

import asyncio
from contextlib import suppress
from pathlib import Path

from raft.disk.large_values.references import DIRECTORY
from raft.disk.leveldb import LevelDB, LevelDBOptions
from raft.disk.leveldb_space import CompactionDeferred

SMALL = LevelDBOptions(large_bytes=1000, batch_value_bytes=20, batch_file_bytes=200)
ALL = b"", b"\xff"


def open_disk(path: Path, options=SMALL, *, is_log=False) -> LevelDB:
    """Open or create a database. A failure raises `StorageFailed` instead of ending the process."""
    if path.exists():
        disk = LevelDB.open(path, options, trust_log=is_log, on_failure=lambda _: None)
    else:
        disk = LevelDB.create(path, options, on_failure=lambda _: None)
    disk.large_values.allows_batch_files = True
    return disk


def batch_files(path: Path) -> list[Path]:
    return sorted((path / DIRECTORY).glob("*.batch"))


async def rewrite(disk: LevelDB, *, everything=False) -> None:
    """Rewrite files as a node's periodic check does, or as `ctl compact` does."""
    files = await disk.space.choose_files(everything=everything)
    with suppress(CompactionDeferred):
        while files:
            await disk.space.rewrite_files(files)


async def settle(disk: LevelDB) -> None:
    """Wait until the database has stored its buffer and finished all the work that follows."""
    await disk.space.drain_buffer()
    while disk._rewriter.pending_steps or disk._is_busy or disk.large_values.is_removing:
        await disk.space.drain_buffer()
        await asyncio.sleep(0)
