"""A database that gives even small batches a file, so that tests can create many."""

import asyncio
import os
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from random import Random

from raft.disk.large_values.references import BATCH_INDEX_PREFIX, DIRECTORY, references_prefix
from raft.disk.large_values.store import LargeValues
from raft.disk.leveldb import LevelDB, LevelDBOptions
from raft.disk.leveldb_batches import fill_batch
from raft.disk.leveldb_space import CompactionDeferred

SMALL = LevelDBOptions(large_bytes=1000, batch_value_bytes=20, batch_file_bytes=200)
ALL = b"", b"\xff"


def open_disk(path: Path, options=SMALL, *, is_log=False) -> LevelDB:
    """Open or create a database. A failure raises `StorageFailed` instead of ending the process."""
    if path.exists():
        return LevelDB.open(path, options, trust_log=is_log, on_failure=lambda _: None)
    return LevelDB.create(path, options, on_failure=lambda _: None)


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


def rows(numbers, size=100, prefix=b"") -> dict[bytes, bytes]:
    return {prefix + b"%04d" % number: Random(number).randbytes(size) for number in numbers}


def deletes(numbers) -> dict[bytes, None]:
    return dict.fromkeys(rows(numbers))


async def store(disk, batch) -> None:
    disk.write(list(batch.items()))
    await settle(disk)


async def file_bytes(disk) -> int:
    await settle(disk)
    await disk.space.flush()
    return sum(file.stat().st_size for file in batch_files(disk.path))


@asynccontextmanager
async def database(tmp_path, *batches, options=SMALL):
    disk = open_disk(tmp_path / "db", options)
    try:
        for batch in batches:
            await store(disk, batch)
        await disk.flush()
        yield disk
    finally:
        await disk.close()


def flip_bit(file, offset: int) -> None:
    """Damage a file as a failing disk does, without changing its status."""
    status, content = file.stat(), bytearray(file.read_bytes())
    content[offset] ^= 1
    file.write_bytes(content)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


class DictDatabase:
    """Real value files, with a dict in place of LevelDB and no writer thread."""

    def __init__(self, path: Path, options=SMALL) -> None:
        self.path, self._options = path, options
        self.stored: dict[bytes, bytes] = {}
        self.large = self._open()

    def _open(self) -> LargeValues:
        index = (row for row in sorted(self.stored.items()) if row[0] >= BATCH_INDEX_PREFIX)
        return LargeValues(self.path, index, self._find, self._options, source=None, sink=None)

    def _find(self, number: int, keys) -> dict[bytes, bytes]:
        prefix = references_prefix(number)
        return {
            key: self.stored[key] for key in keys if self.stored.get(key, b"").startswith(prefix)
        }

    def _delete(self, key: bytes) -> None:
        self.stored.pop(key, None)

    def restart(self) -> None:
        self.large.close()
        self.large = self._open()

    def write(self, batch, retired=(), *, yields=False) -> tuple[int, int]:
        """Write a dict or a list of rows, and return what `fill_batch` does."""
        writes = batch.items() if isinstance(batch, dict) else batch
        return fill_batch(
            self.stored.__setitem__, self._delete, writes, retired, self.large, yields
        )

    def contents(self) -> dict[bytes, bytes]:
        return {
            key: self.large.read(row)
            for key, row in self.stored.items()
            if key < BATCH_INDEX_PREFIX
        }

    def indexed_files(self) -> list:
        return list(self.large.batch_files.files.values())
