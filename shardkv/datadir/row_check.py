"""The check of all rows of the data database.

A cluster node checks them at startup. An embedded store must open in constant time, so it does that
only if `needs_check_at_open`, and otherwise in the background (`background_check.py`). No read
depends on either check, because each read verifies its own checksum.
"""

import asyncio
import logging
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from raft.disk.data_store import ReplicaData
from raft.disk.file_formats.manifest import manifest_path, table_name
from raft.disk.large_values.references import REFERENCE_PREFIX
from raft.disk.leveldb import LevelDB
from raft.disk.records import REJOIN_ADVICE
from raft.disk.state_rows import ROWS, split_row_key
from raft.errors import DataUnusable, UnreadableValue
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.group.statemachine.shard import is_garbage

log = logging.getLogger("shardkv.nodedir")

LAST_KEY: Final = b"\xff" * 32
"""A key above all stored keys, which start with an ASCII letter."""
ROWS_PER_CHECK: Final = 16
YIELD_SECONDS: Final = 0.02
PROGRESS_SECONDS: Final = 5.0
SMALL_BYTES: Final = 1024 * 1024
"""Verifying a database of up to this size takes only a few milliseconds."""
CHECKED_FILE: Final = "SPLITS-CHECKED"
"""Identifies the MANIFEST under which the rows were last found intact. LevelDB starts a new one
whenever it opens a database, so a match shows that no other program has opened it since. Without a
match, a start looks for splits (`shardkv/upgrade/splits.py`) and verifies all rows.
"""


def is_checked(database: Path) -> bool:
    """Return whether `record_check` was called since a database was last opened."""
    try:
        return (database / CHECKED_FILE).read_bytes() == _manifest_identity(database)
    except (OSError, DataUnusable) as error:  # Opening the database reports any damage.
        log.debug("%s must be checked: %s", database, error)
        return False


def record_check(database: Path) -> None:
    try:
        (database / CHECKED_FILE).write_bytes(_manifest_identity(database))
    except OSError as error:  # The next start only repeats the check.
        log.debug("cannot write %s: %s", database / CHECKED_FILE, error)


def forget_check(disk: LevelDB) -> None:
    """Make the next start repeat the check. This works on a full disk and in a moved directory."""
    try:
        os.unlink(CHECKED_FILE, dir_fd=disk.directory_fd)
    except OSError as error:
        log.debug("cannot delete %s: %s", CHECKED_FILE, error)


def _manifest_identity(database: Path) -> bytes:
    """Return the MANIFEST's name and the checksum of its first record, which lists the tables."""
    manifest = manifest_path(database)
    with manifest.open("rb") as file:
        return f"{manifest.name} {file.read(4).hex()}\n".encode()


def needs_check_at_open(disk: LevelDB) -> bool:
    """Return whether a database is small, or the status of its files suggests damage."""
    large, tables = disk.large_values, disk.live_tables()
    if sum(tables.values()) + large.size(b"", LAST_KEY) <= SMALL_BYTES:
        return True
    for number, size in tables.items():
        with suppress(FileNotFoundError):  # LevelDB found it, so a compaction has just deleted it.
            if (disk.path / table_name(number)).stat().st_size != size:
                return True
    is_file_missing = any(number not in large.needed for number, _ in large.files_by_key.values())
    return is_file_missing or bool(large.unlisted_files)


async def verify_all_rows(disk: LevelDB, gids: Collection[GroupId]) -> list[UnreadableValue]:
    """Read every row once, and return the first unreadable value of each group in `gids`.

    LevelDB verifies each block as it is read, and a bad block terminates the process. The scan
    reads about 300 MB per second and yields to the event loop, so a starting node still responds to
    RPCs.

    Raises:
        DataUnusable: A replica's progress record is unreadable.
    """
    loop = asyncio.get_running_loop()
    reported_at = began = loop.time()
    yield_at = began + YIELD_SECONDS
    values = _ValueCheck(disk, gids)
    rows = 0
    for key, stored in disk.stored_rows(b"", LAST_KEY):
        if stored >= REFERENCE_PREFIX:
            values.check(key, stored)
        rows += 1
        if rows % ROWS_PER_CHECK == 0 and (now := loop.time()) > yield_at:
            if now - reported_at > PROGRESS_SECONDS:
                reported_at = now
                log.info("verifying the data", extra={"rows": rows})
            await asyncio.sleep(0)
            yield_at = loop.time() + YIELD_SECONDS
    values.forget_unused_files()
    log.info("data verified", extra={"rows": rows, "seconds": f"{loop.time() - began:.2f}"})
    return list(values.unreadable.values())


def is_live(disk: LevelDB, gids: Collection[GroupId], key: bytes) -> bool:
    """Return whether a row matters. Garbage is deleted without reading its values."""
    if not key.startswith(ROWS):
        return True
    gid, install, row_key = split_row_key(key)
    if gid not in gids:
        return False
    data = ReplicaData(disk, gid)
    try:
        return data.install == install and (gid == CONTROLLER or not is_garbage(data, row_key))
    except UnreadableValue:  # The shard's record is damaged too.
        return True


class _ValueCheck:
    """Reads the values that are stored in files."""

    def __init__(self, disk: LevelDB, gids: Collection[GroupId]) -> None:
        self._disk = disk
        self._gids = gids
        self._unused_files = set(disk.large_values.unlisted_files)
        self.unreadable: dict[GroupId, UnreadableValue] = {}

    def check(self, key: bytes, stored: bytes) -> None:
        self._unused_files.discard(self._disk.large_values.file_of(stored))
        try:
            self._disk.verify_value(key, stored)
        except UnreadableValue as damage:
            if not key.startswith(ROWS):
                raise DataUnusable(f"{damage}. {REJOIN_ADVICE}") from damage
            gid = split_row_key(key)[0]
            if gid not in self.unreadable and is_live(self._disk, self._gids, key):
                self.unreadable[gid] = damage

    def forget_unused_files(self) -> None:
        """Give up the damaged batch files to which, as the whole scan has shown, no row refers."""
        if self._unused_files:
            self._disk.write(self._disk.large_values.forget_unlisted(self._unused_files))
