"""Neutralizes the *splits* that releases before 0.9.0 may have left in a data database.

A split is a key whose versions lie in two adjacent tables of one level. Only a LevelDB snapshot can
cause one (`raft/disk/leveldb_views.py`). A compaction into that level may then take just the first
table, and drop a tombstone in it because no deeper level has the key. The old row in the second
table is live again (google/leveldb#887).

**The repair writes the current state of each split key again.** This changes no row. The new
version is in level 0 and hides both halves. When it reaches their level, it overlaps both tables,
so one compaction takes both and drops every older version.

**Invariant: no compaction runs before the repair is durable.** LevelDB may start one as soon as it
has opened a database, so the repair does not use LevelDB. It reads the MANIFEST and the tables, and
writes a WAL file. LevelDB stores that file's rows in a table before it schedules any compaction.
If the process dies earlier, the next start sets the file aside like any untrusted WAL, and repeats
the repair. Repeating it is always safe.

The log database needs no repair, because no release took a snapshot of it.
"""

import logging
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path

from labrpc.system.durability import sync_directory
from raft.disk.file_formats.encoding import DELETE, PUT, encode_string
from raft.disk.file_formats.log_format import encode_record
from raft.disk.file_formats.manifest import Version, read_version, reporting_damage, table_name
from raft.disk.file_formats.table import TableReader, TableRow
from raft.disk.leveldb_files import set_wal_aside
from raft.disk.leveldb_opening import check_existing_directory, locking, open_database
from raft.disk.leveldb_options import LevelDBOptions
from raft.disk.process import release_lock

log = logging.getLogger("raft.disk.leveldb")


def repair_splits(path: Path, options: LevelDBOptions) -> None:
    """Repair a data database that is not open. If it has no splits, no row or table is written.

    Raises:
        DataUnusable: The MANIFEST, or a table that the repair needs, is damaged or unreadable.
        DataInUse: The database is open.
    """
    check_existing_directory(path)
    with locking(path) as locks:
        version = read_version(path)
        if states := read_states(path, version, find_splits(version)):
            set_wal_aside(path)
            _write_wal(path, version, states)
            open_database(path, options, create=False).close()
            sync_directory(path)  # LevelDB does not do this after renaming CURRENT.
            log.warning(
                "%s: protected %d keys from a LevelDB bug that can revive deleted keys. Others may "
                "have returned before this upgrade; see docs/upgrading.md",
                path, len(states),
            )  # fmt: skip
    for lock in locks:
        release_lock(lock)


def find_splits(version: Version) -> set[bytes]:
    """Return the keys that end one table and begin the next. Level 0 has no such order."""
    tables = sorted(
        (table for table in version.tables.values() if table.level > 0),
        key=lambda table: (table.level, table.first.key, -table.first.sequence),
    )
    return {
        before.last.key
        for before, after in pairwise(tables)
        if before.level == after.level and before.last.key == after.first.key
    }


def read_states(path: Path, version: Version, keys: set[bytes]) -> dict[bytes, bytes | None]:
    """Return the stored value of each key that is in a table, or None if it is deleted."""
    newest: dict[bytes, TableRow] = {}
    for table in version.tables.values():
        candidates = [key for key in keys if table.first.key <= key <= table.last.key]
        if not candidates:
            continue
        name = path / table_name(table.number)
        with reporting_damage(name), name.open("rb") as file:
            reader = TableReader(file, table.size)
            for key in candidates:
                row = reader.newest(key)
                if row and (key not in newest or row[0].sequence > newest[key][0].sequence):
                    newest[key] = row
    return {key: value if found.kind == PUT else None for key, (found, value) in newest.items()}


def _write_wal(path: Path, version: Version, states: Mapping[bytes, bytes | None]) -> None:
    """Write a WAL with one batch. It needs no fsync, because only this process will replay it."""
    batch = [(version.last_sequence + 1).to_bytes(8, "little"), len(states).to_bytes(4, "little")]
    for key, value in states.items():
        if value is None:
            batch += [bytes([DELETE]), encode_string(key)]
        else:
            batch += [bytes([PUT]), encode_string(key), encode_string(value)]
    with (path / f"{version.log_number:06d}.log").open("xb") as wal:
        wal.write(encode_record(b"".join(batch)))
