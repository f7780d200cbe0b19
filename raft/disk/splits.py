"""Neutralizes the *splits* that releases before 0.9.0 may have left in a data database.

A split is a key whose versions lie in two adjacent tables of one level. Only a LevelDB snapshot can
cause one (`leveldb_views.py`). A compaction into that level may then take just the first table, and
drop a tombstone in it because no deeper level has the key. The old row in the second table is live
again (google/leveldb#887).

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
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Final

from raft.disk.file_formats.encoding import DELETE, PUT, BadFormat, encode_string
from raft.disk.file_formats.log_format import encode_record
from raft.disk.file_formats.manifest import Version, decode_manifest, table_name
from raft.disk.file_formats.table import TableReader, TableRow
from raft.disk.records import REJOIN_ADVICE
from raft.errors import DataUnusable

log = logging.getLogger("raft.disk.leveldb")

CHECKED_FILE: Final = "SPLITS-CHECKED"
"""Identifies the MANIFEST that this version has created. LevelDB starts a new one whenever it opens
a database, so a match shows that no older release has opened it since. The file may be lost.
Without it, an embedded store also verifies all rows as it opens (`shardkv/datadir/row_check.py`).
"""


@contextmanager
def repairing_splits(path: Path) -> Iterator[None]:
    """Prepare the repair. The block must open the database, whose WAL files must be set aside.

    Raises:
        DataUnusable: The MANIFEST, or a table that the repair needs, is damaged.
        OSError: A file cannot be read or written.
    """
    states: dict[bytes, bytes | None] = {}
    if not is_checked(path):
        version = read_version(path)
        states = read_states(path, version, find_splits(version))
        if states:
            _write_wal(path, version, states)
    yield
    if states:
        log.warning(
            "%s: protected %d keys from a LevelDB bug that can revive deleted keys. Others may "
            "have returned before this upgrade; see docs/upgrading.md",
            path, len(states),
        )  # fmt: skip
    record_check(path)


def record_check(path: Path) -> None:
    """Let the next start skip the check, unless an older release opens the database first."""
    try:
        (path / CHECKED_FILE).write_bytes(_manifest_identity(path))
    except OSError as error:  # The next start only repeats the check.
        log.debug("cannot write %s: %s", path / CHECKED_FILE, error)


def forget_check(directory_fd: int) -> None:
    """Make the next start repeat the check. This works on a full disk and in a moved directory."""
    try:
        os.unlink(CHECKED_FILE, dir_fd=directory_fd)
    except OSError as error:
        log.debug("cannot delete %s: %s", CHECKED_FILE, error)


def read_version(path: Path) -> Version:
    """Return the tables of a database that is not open."""
    manifest = _manifest_path(path)
    with _reporting_damage(manifest):
        return decode_manifest(manifest.read_bytes())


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
        with _reporting_damage(name), name.open("rb") as file:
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


def is_checked(path: Path) -> bool:
    """Return whether a database that is not open was checked, and no older release has used it."""
    try:
        checked = (path / CHECKED_FILE).read_bytes()
    except OSError as error:
        log.debug("checking %s for splits: %s", path, error)
        return False
    return checked == _manifest_identity(path)


def _manifest_identity(path: Path) -> bytes:
    """Return the MANIFEST's name and the checksum of its first record, which lists the tables."""
    manifest = _manifest_path(path)
    with manifest.open("rb") as file:
        return f"{manifest.name} {file.read(4).hex()}\n".encode()


def _manifest_path(path: Path) -> Path:
    name = (path / "CURRENT").read_bytes().removesuffix(b"\n")
    with _reporting_damage(path / "CURRENT"):
        if not name.removeprefix(b"MANIFEST-").isdigit():
            raise BadFormat("it does not name a MANIFEST")
    return path / name.decode()


@contextmanager
def _reporting_damage(file: Path) -> Iterator[None]:
    try:
        yield
    except BadFormat as error:
        raise DataUnusable(f"{file}: file is damaged: {error}. {REJOIN_ADVICE}") from error
    except FileNotFoundError as error:
        raise DataUnusable(f"{file}: file is missing. {REJOIN_ADVICE}") from error
