"""Works on an embedded store with the code of any release since 0.7.0. See `split_stores.py`.

It is run as a script, with that release first on `PYTHONPATH`, so it cannot import `tests`.
"""

import argparse
import asyncio
import gc
import hashlib
import os
import re
import resource
import signal
import sys
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from types import FrameType

from raft.disk.dead_space import Table, parse_tables
from raft.disk.leveldb import DATA_OPTIONS, LevelDB
from shardkv import aio
from shardkv.protocol import command_codec

KEY_BYTES = 2000
"""Long keys fill several tables with few rows."""
DELETED, OVERWRITTEN, UNTOUCHED = "deleted/", "overwritten/", "untouched/"
KEY_COUNTS = {DELETED: 6000, OVERWRITTEN: 2000, UNTOUCHED: 2000}
USER_KEY = re.compile(f"({'|'.join(KEY_COUNTS)})[0-9a-f]+$".encode())
CHUNK_KEYS = 500
TIMEOUT_SECONDS = 120
KEYSPACE_END = b"\xff" * 49
UNUSED_SUFFIX = b"\0no row has this key"
FILE_BYTES_MAX = 350_000
"""The file size at which `crash_in_compaction` dies."""
WRITING_MODULES = {
    "pathlib",
    "raft.disk.leveldb_files",
    "raft.disk.leveldb_opening",
    "shardkv.upgrade.splits",
}
"""The modules whose calls change files at startup. Watching all calls would take minutes."""


def rows(prefix: str, seed: int, value_bytes: int, version: int = 1) -> dict[str, bytes]:
    """Return the keys under one of the three prefixes, with their first or second values."""
    found = {}
    for number in range(KEY_COUNTS[prefix]):
        name = hashlib.shake_128(f"{prefix} {seed} {number}".encode())
        value = hashlib.shake_128(f"{prefix} {seed} {number} {version}".encode())
        found[prefix + name.hexdigest(KEY_BYTES // 2)] = value.digest(value_bytes)
    return found


def data_database() -> LevelDB:
    """Return the data database of the one store that is open in this process."""
    databases = (each for each in gc.get_objects() if isinstance(each, LevelDB))
    (disk,) = (each for each in databases if each.path.name == "data" and not each._db.closed)
    return disk


def deepest_tables(disk: LevelDB) -> list[Table]:
    tables = parse_tables(disk._db.get_property(b"leveldb.sstables"))
    deepest = max(table.level for table in tables)
    return [table for table in tables if table.level == deepest]


def tables_before_splits(disk: LevelDB) -> list[Table]:
    """Return the tables whose last key is also the first key of the next table."""
    pairs = pairwise(deepest_tables(disk))
    return [table for table, following in pairs if table.last == following.first]


async def put_all(kv, items: dict[str, bytes]) -> None:
    pairs = list(items.items())
    for first in range(0, len(pairs), CHUNK_KEYS):
        await kv.put_many(dict(pairs[first : first + CHUNK_KEYS]))
    await data_database().flush()  # No batch file then has values of two prefixes.


async def split(options: argparse.Namespace) -> None:
    """Delete, overwrite and compact keys while a view is open, and print those that are split."""
    async with aio.open(options.store, timeout=TIMEOUT_SECONDS) as kv:
        for prefix in (UNTOUCHED, OVERWRITTEN, DELETED):
            await put_all(kv, rows(prefix, options.seed, options.value_bytes))
        disk = data_database()
        view = disk.snapshot()  # as a backup, a snapshot transfer or `ctl verify` does
        assert await kv.delete_prefix(DELETED) == KEY_COUNTS[DELETED]
        await put_all(kv, rows(OVERWRITTEN, options.seed, options.value_bytes, version=2))
        close = disk.close

        async def compact_and_close() -> None:
            """Compact last. Any later table of the store's own rows could merge the splits away."""
            await disk.flush()
            disk._db.compact_range(start=b"", stop=KEYSPACE_END)
            view.close()
            for table in tables_before_splits(disk):
                if key := USER_KEY.search(table.last):
                    print(key[0].decode(), flush=True)
            if options.crash_in_compaction:
                crash_in_compaction(disk)
            await close()

        disk.close = compact_and_close


def die_at_file_size(size: int) -> None:
    """Make the kernel end this process with SIGXFSZ as soon as it writes beyond `size` bytes."""
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, size))


def crash_in_compaction(disk: LevelDB) -> None:
    """Die during a compaction that would revive a key, so that it is due at the next start.

    Small tables of tombstones, all within the key range of the table that ends at a split, fill the
    level above it. The compaction's output is the first file to exceed the size limit, and the
    kernel then ends the process.
    """
    before_split = next(
        each for each in tables_before_splits(disk) if DELETED.encode() in each.last
    )
    die_at_file_size(FILE_BYTES_MAX)
    for flush in range(200):
        start = before_split.first[:100] + b"\xff%03d" % flush
        for number in range(250):
            key = start + b"%03d" % number
            disk._db.delete(key + hashlib.shake_128(key).digest(500))
        disk._db.compact_range(start=KEYSPACE_END, stop=KEYSPACE_END)  # only flushes
    raise AssertionError("LevelDB did not start a compaction")


def open_data(directory: Path) -> LevelDB:
    """Open a data database as a node of the running release does."""
    if find_spec("shardkv.upgrade") is not None:
        import_module("shardkv.upgrade.splits").repair_splits(directory, DATA_OPTIONS)
    return LevelDB.open(directory, DATA_OPTIONS, trust_log=False)


async def compact(options: argparse.Namespace) -> None:
    """Compact each table of the deepest level without its neighbors, as scattered writes do."""
    disk = open_data(options.store / "data")
    for table in deepest_tables(disk):
        key = table.first + UNUSED_SUFFIX
        disk._db.delete(key)
        disk._db.compact_range(start=key, stop=key)
    await disk.close()


async def count_deleted(options: argparse.Namespace) -> None:
    async with aio.open(options.store, timeout=TIMEOUT_SECONDS) as kv:
        await data_database().flush()  # waits for a compaction that began at startup
        print(await kv.count(DELETED))


def file_sizes(directory: Path) -> dict[str, int]:
    sizes = {}
    for entry in os.scandir(directory):
        with suppress(FileNotFoundError):  # LevelDB's background thread has just deleted it.
            sizes[entry.name] = entry.stat().st_size
    return sizes


def kill_after_changes(directory: Path, changes: int) -> None:
    """Send SIGKILL to this process once that many calls have changed the directory's files."""
    files = file_sizes(directory)

    def after_call(frame: FrameType, event: str, _argument: object) -> None:
        nonlocal files, changes
        if frame.f_globals.get("__name__") not in WRITING_MODULES:
            return
        if event.endswith("return") and (now := file_sizes(directory)) != files:
            files, changes = now, changes - 1
            if changes == 0:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.setprofile(after_call)


async def open_and_die(options: argparse.Namespace) -> None:
    """Open the data database as a node does. Exit normally if the point of death is not reached."""
    directory = options.store / "data"
    if options.file_size:
        die_at_file_size(options.file_size)
    else:
        kill_after_changes(directory, options.changes)
    disk = open_data(directory)
    sys.setprofile(None)
    await disk.close()


def main() -> None:
    commands = {
        "split": split,
        "compact": compact,
        "count-deleted": count_deleted,
        "open-and-die": open_and_die,
    }
    parser = argparse.ArgumentParser()
    parser.add_argument("command", choices=commands)
    parser.add_argument("store", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--value-bytes", type=int, default=20)
    parser.add_argument("--crash-in-compaction", action="store_true")
    parser.add_argument("--changes", type=int)
    parser.add_argument("--file-size", type=int)
    parser.add_argument("--level", type=int, default=command_codec.NEWEST_FORMAT)
    options = parser.parse_args()
    command_codec.NEWEST_FORMAT = options.level
    asyncio.run(commands[options.command](options))


if __name__ == "__main__":
    main()
