"""Opens the directory to be rescued, without writing to it."""

import asyncio
import logging
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from labrpc.system.locks import (
    LockHeld,
    take_lock,
)
from raft import file_checks
from raft.disk import records
from raft.disk.file_formats.manifest import manifest_path
from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_opening import open_database
from raft.disk.leveldb_options import DATA_OPTIONS, LOG_OPTIONS
from raft.disk.process import is_damage
from raft.disk.promise import decode_promise
from raft.disk.scratch_copy import copy_database
from raft.disk.table_gaps import TableGaps
from raft.errors import DataInUse, DataUnusable
from shardkv.datadir import node_directory, shared_files
from shardkv.datadir.node_directory import DATA_DATABASE, LOCK_FILE, LOG_DATABASE, PROMISES
from shardkv.rescue.report import Report
from shardkv.rescue.stopped_log import StoppedLog
from shardkv.upgrade.splits import repair_splits
from shardkv.util.text import shown

log = logging.getLogger("shardkv.rescue")

POLL_SECONDS: Final = 0.005


class Source(NamedTuple):
    """The scratch copies of a directory's databases."""

    directory: Path
    log: StoppedLog
    data: LevelDB
    gaps: TableGaps
    """The gaps of `data`."""


@contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Keep nodes out of a directory. Shared locks need no write access, unlike `NodeLock`.

    Raises:
        DataUnusable: The directory contains no store.
        DataInUse: It is open. The node of a shared store without clients is stopped instead.
    """
    if not node_directory.exists(directory):
        raise DataUnusable(
            f"{shown(directory)}: does not contain a store or a node. Name the directory that has "
            f"the subdirectories {DATA_DATABASE} and {LOG_DATABASE}"
        )
    if not shared_files.stop_idle_node(directory):
        raise DataInUse(
            f"{shown(directory)}: in use as a shared store; stop the programs that have it open"
        )
    with ExitStack() as locks:
        for name in (LOCK_FILE, LOG_DATABASE, DATA_DATABASE):
            if not file_checks.exists(directory / name):
                continue
            handle = os.open(directory / name, os.O_RDONLY | os.O_CLOEXEC)
            locks.callback(os.close, handle)
            try:
                take_lock(handle, shared=True)
            except LockHeld as held:
                raise DataInUse(
                    f"{shown(directory)}: in use by {held.holder}; stop that process first"
                ) from held
            except OSError as error:  # Some network file systems lock only regular files.
                if name == LOCK_FILE:
                    raise
                log.debug("cannot lock %s: %s", directory / name, error)
        yield


@asynccontextmanager
async def open_source(directory: Path, scratch: Path, report: Report) -> AsyncIterator[Source]:
    """Open copies of a locked directory's databases in `scratch`, and report losses of the log."""
    async with AsyncExitStack() as stack:
        stopped_log = _open_log(directory / LOG_DATABASE, scratch / LOG_DATABASE, report, stack)
        _check_log(directory, stopped_log, report)

        original, copy = directory / DATA_DATABASE, scratch / DATA_DATABASE
        gaps = stack.enter_context(closing(copy_database(original, copy, with_wal=False)))
        try:
            repair_splits(copy, DATA_OPTIONS)
            data = LevelDB.open(copy, trust_log=False, on_failure=lambda _: None)
        except DataUnusable as error:
            if not isinstance(error.__cause__, binding().CorruptionError):
                raise
            raise DataUnusable(_damaged_manifest(original)) from error
        stack.push_async_callback(data.close)
        data.can_create_files = lambda: False  # The copy is not worth flushing or reclaiming.
        # A revived row must not be readable merely because its freed file was not deleted yet.
        while data.large_values.is_removing:  # noqa: ASYNC110 - the thread gives no signal
            await asyncio.sleep(POLL_SECONDS)
        yield Source(directory, stopped_log, data, gaps)


def _open_log(original: Path, copy: Path, report: Report, stack: AsyncExitStack) -> StoppedLog:
    """Open a copy of the log database. If it cannot be read at all, use an empty one instead."""

    def opened(gaps: TableGaps) -> StoppedLog:
        stack.callback(gaps.close)
        return stack.enter_context(closing(StoppedLog(copy, original, gaps)))

    try:
        return opened(copy_database(original, copy, with_wal=True))
    except DataUnusable as error:
        if not is_damage(error.__cause__):
            raise
        report.add_loss(f"the log cannot be opened: {str(error).partition('. ')[0]}")
    except binding().CorruptionError:
        report.add_loss(f"the log cannot be opened: {_damaged_manifest(original)}")
    if file_checks.exists(copy):
        shutil.rmtree(copy)
    copy.mkdir(parents=True)
    open_database(copy, LOG_OPTIONS, create=True).close()
    return opened(TableGaps(original, (), ()))


def _damaged_manifest(database: Path) -> str:
    """Name the cause if LevelDB finds a copy corrupt. Its tables and its WAL cannot be that."""
    return f"{manifest_path(database)}: file is damaged"


def _check_log(directory: Path, stopped_log: StoppedLog, report: Report) -> None:
    """Report whether the end of the log may be missing. Raise if it has a newer format."""
    identity = stopped_log.get(records.IDENTITY_KEY)
    if identity is not None:
        records.decode_identity(identity)
    key = records.WRITE_NUMBER_KEY
    raw = stopped_log.get(key)
    written = 0 if raw is None else records.decode_number("log database, write number", key, raw)
    files = [directory / name for name in PROMISES if file_checks.exists(directory / name)]
    promises = [promise for file in files if (promise := decode_promise(file.read_bytes()))]
    is_behind = not written or any(written < promise.write_number for promise in promises)
    if is_behind or stopped_log.has_damaged_wal or stopped_log.gaps.is_in_doubt(key):
        report.add_loss(
            "the log is damaged or truncated, so the newest writes may be missing. Their keys are "
            "unknown, and may have an older value or be back after a delete"
        )
    elif not promises:
        report.add_loss(
            "both promise files are damaged or missing, so lost writes cannot be ruled out"
        )
