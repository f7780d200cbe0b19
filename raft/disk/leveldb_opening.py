"""The steps of opening a database: checking its directory, locking it and starting LevelDB."""

import contextlib
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from labrpc.system.durability import sync_directory
from raft import file_checks
from raft.disk.large_values.links import RecentValueFiles
from raft.disk.large_values.store import (
    LargeValues,
)
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_files import (
    INFO_LOG,
    LOCK_FILE,
    allow_info_log_rotation,
    is_database_file,
    lock_directory,
    lock_file,
)
from raft.disk.leveldb_options import (
    COMPRESSED_CACHE_BYTES,
    LevelDBOptions,
)
from raft.disk.leveldb_rows import (
    find_references,
    index_rows,
)
from raft.disk.process import (
    error_text,
    open_files_hint,
    record_leveldb_use,
    release_lock,
)
from raft.disk.records import REJOIN_ADVICE
from raft.errors import DataUnusable

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB


def prepare_new_directory(path: Path) -> None:
    """Create a directory if necessary. Raise `DataUnusable` if that fails or it has a database."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        sync_directory(path.parent)
        existing = [file.name for file in sorted(path.iterdir()) if is_database_file(file)]
    except OSError as error:
        raise DataUnusable(f"{path}: cannot be created: {error_text(error)}") from error
    if existing:
        raise DataUnusable(
            f"{path}: already contains a database ({existing[0]}); nothing was changed. Choose "
            "an empty directory."
        )


def check_existing_directory(path: Path) -> None:
    """Raise `DataUnusable` unless the directory contains a database."""
    try:
        is_directory = file_checks.is_dir(path)
        is_database = file_checks.is_file(path / "CURRENT")
    except OSError as error:
        raise DataUnusable(f"{error.filename}: cannot be read: {error.strerror}") from error
    if not is_directory:
        raise DataUnusable(f"{path}: not initialized; create the node first")
    if not is_database:
        raise DataUnusable(
            f"{path / 'CURRENT'}: file is missing, so the directory is not a database or "
            "is damaged. If the node was never initialized, do that first. Otherwise: "
            f"{REJOIN_ADVICE}"
        )


@contextlib.contextmanager
def locking(path: Path) -> Iterator[list[int]]:
    """Yield the locks on a database's lock file and directory, which stay held on success.

    Raises:
        DataUnusable: LevelDB or the operating system reported an error in the block.
        DataInUse: The database is already open.
    """
    binding()  # if it is missing, fail before locking or moving any file
    locks = [lock_file(path / LOCK_FILE)]
    try:
        locks.append(lock_directory(path))
        yield locks
    except (binding().Error, OSError) as error:
        for lock in locks:
            release_lock(lock)
        reason = open_files_hint(error) or (
            "Check free space and write permissions. If files are damaged or missing: "
            f"{REJOIN_ADVICE}"
        )
        raise DataUnusable(
            f"{path}: LevelDB cannot open the database: {error_text(error)}. {reason}"
        ) from error
    except BaseException:
        for lock in locks:
            release_lock(lock)
        raise


def open_database(path: Path, options: LevelDBOptions, create: bool) -> "DB":
    record_leveldb_use()
    return binding().open_database(
        os.fspath(path),
        create_if_missing=create,
        error_if_exists=create,
        paranoid_checks=True,
        write_buffer_size=options.write_buffer_bytes,
        max_open_files=options.open_files_max,
        lru_cache_size=COMPRESSED_CACHE_BYTES if options.compression else options.cache_bytes,
        block_size=options.block_bytes,
        max_file_size=options.file_bytes,
        compression=options.compression,
        bloom_filter_bits=options.bloom_filter_bits,
    )


def finish_opening(
    path: Path,
    db: "DB",
    options: LevelDBOptions,
    source: RecentValueFiles | None,
    sink: RecentValueFiles | None,
    allows_damage: bool,
) -> LargeValues:
    """Return the value files of a database that has just been opened, or close it and raise."""
    try:
        sync_directory(path)  # LevelDB does not do this after renaming CURRENT
        allow_info_log_rotation(path / INFO_LOG)
        find = partial(find_references, db)
        index = index_rows(db, path)
        return LargeValues(
            path, index, find, options, source=source, sink=sink, allows_damage=allows_damage
        )
    except BaseException:
        db.close()  # a retained exception would keep LevelDB's lock alive
        raise
