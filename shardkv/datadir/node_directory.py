"""A node's data directory: its layout, creation, locking and opening.

    node.yaml             settings, written by `shardkv init`; may be edited
    node.log              the node's log output, rotated
    audit.log             logins, rejections, operator changes and backups, rotated
    LOCK                  locked while the node runs; contains its PID
    log/                  the log database (WAL): Raft logs and hinted writes, always synced
    data/                 the data database: state machines; Raft log replay restores lost writes
    promise-a, promise-b  the promise (state that must never be lost), written alternately
    shards                the number of shards (`shard_count.py`); re-created if lost
    node.secret           the shared secret for node authentication (`node_secret.py`)
    secret-required       exists once this node requires that secret from the others
    access                the last user table from the controller (`access_file.py`)
    token-usage           when each token was last used here (`token_usage_file.py`); may be lost
    nodes                 the nodes and their addresses, last heard from the controller; may be lost
    restarts              the number of recent restarts; may be lost
    founder               empty; exists if the cluster ID was generated here (`shardkv auto`)
    new                   empty; exists until the node gets its first replica
    .shardkv-shared/      the socket and locks of a shared store (`shared_files.py`); may be lost

The directory is created under a temporary name and then renamed, so it is complete if it exists.
`in_place.py` gives an embedded store the same guarantee.
"""

import asyncio
import logging
import os
import shutil
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from labrpc.system.durability import sync_directory
from labrpc.system.locks import (
    LockHeld,
    take_lock,
    try_lock,
    unlock,
)
from raft import file_checks
from raft.disk import missing_wal
from raft.disk.large_values.links import RecentValueFiles
from raft.disk.leveldb import DATA_OPTIONS, LOG_OPTIONS, LevelDB
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_options import EMBEDDED_LOG_OPTIONS
from raft.disk.log_store import LogStore
from raft.disk.process import (
    OnFailure,
    abort_process,
    register_lock,
    release_lock,
)
from raft.disk.promise import find_promise
from raft.disk.records import REJOIN_ADVICE, NodeIdentity
from raft.disk.slot import FileSlot
from raft.disk.worker import Worker
from raft.errors import DataInUse, DataUnusable, UnreadableValue
from raft.types import NodeId
from shardkv.common.limits import SHARDS_DEFAULT
from shardkv.datadir import (
    CLUSTER_FILE,
    access_file,
    location_check,
    node_secret,
    row_check,
    shard_count,
    shared_files,
)
from shardkv.datadir import LOG_DATABASE as LOG_DATABASE
from shardkv.datadir.atomic_file import replace_file
from shardkv.datadir.disk_space import directory_bytes
from shardkv.datadir.storage_inspector import StorageInspector
from shardkv.datadir.storage_monitor import StorageMonitor
from shardkv.datadir.stored_level import check_levels
from shardkv.settings import sources, table, values
from shardkv.settings.sources import SETTINGS_FILE as SETTINGS_FILE
from shardkv.settings.table import ConfigError
from shardkv.upgrade.directory import upgrade_directory
from shardkv.upgrade.settings import ENDPOINTS_FILE

log = logging.getLogger("shardkv.nodedir")

SETTINGS_HEADING: Final = "Settings for this node. Run `shardkv node --help` to list all keys."
LOG_FILE: Final = "node.log"
AUDIT_FILE: Final = "audit.log"
LOCK_FILE: Final = "LOCK"
LOCK_TRIES: Final = 3
LOCK_PAUSE_SECONDS: Final = 0.005
"""Delay between lock attempts. `running_pid` holds the lock briefly to check for a running node."""
NODES_FILE: Final = "nodes"
RESTARTS_FILE: Final = "restarts"
RESTARTS_SECONDS: Final = 3600.0
"""The restart counter is reset if the previous start was at least this long ago."""
BOOTSTRAP_NODE_FILE: Final = "founder"
NEW_FILE: Final = "new"
DATA_DATABASE: Final = "data"
NEW_NODE_HINT: Final = f"replace the node. {REJOIN_ADVICE}"
TEMP_SUFFIX: Final = ".shardkv-making"
"""The name suffix of a directory that is still being created."""
READY_DIRECTORY: Final = ".shardkv-ready"
"""The subdirectory from which a new embedded store's files move into place (`in_place.py`)."""
CREATE_LOCK_SECONDS: Final = 30.0
PROMISES: Final = ("promise-a", "promise-b")


def exists(directory: Path) -> bool:
    """Return whether `directory` contains a node, intact or damaged.

    Raises:
        DataUnusable: The directory cannot be read.
    """
    try:
        names = (SETTINGS_FILE, LOG_DATABASE)
        has_files = any(file_checks.exists(directory / name) for name in names)
        # In this order, the checks cannot report a store that another process is still creating.
        return has_files and not file_checks.exists(directory / READY_DIRECTORY)
    except OSError as error:
        hint = (
            "; run this command as the user that created the directory"
            if isinstance(error, PermissionError)
            else ""
        )
        raise DataUnusable(f"{directory}: cannot be read: {error.strerror}{hint}") from error


def generated_cluster_id(directory: Path) -> bool:
    """Return whether this node generated the cluster ID (`process/cluster_formation.py`)."""
    return location_check.is_present(directory / BOOTSTRAP_NODE_FILE)


def secret_from_sibling_node(directory: Path, cluster: bytes) -> bytes:
    """Return the cluster's node secret from a neighboring node directory, or b"" if there is none.

    For `DIR/kv-1/node`, which need not exist yet, the neighbors are `DIR/kv-1/*` and `DIR/*/node`.
    The latter must belong to this user, because `DIR` may be a shared directory such as `/tmp`,
    where anyone could plant a secret.
    """
    directory = directory.absolute()
    candidates = (other / directory.name for other in _entries(directory.parent.parent))
    for other in (*_entries(directory.parent), *filter(_is_ours, candidates)):
        try:
            secret = node_secret.read(other) if exists(other) else b""
            if secret and identity(other).cluster == cluster:
                return secret
        except DataUnusable, ConfigError:
            continue  # inaccessible or damaged; that node reports it itself
    return b""


def _entries(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []


def _is_ours(directory: Path) -> bool:
    try:
        return all(path.lstat().st_uid == os.geteuid() for path in (directory.parent, directory))
    except OSError:
        return False


class FreshNodeMarker:
    """Tracks whether a node has never held a replica. If in doubt, it counts as having held one."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / NEW_FILE
        self._new = location_check.is_present(self._file)

    def is_still_new(self, replicas: int) -> bool:
        """Return whether the node is still new. Remove the marker once `replicas` is nonzero."""
        if self._new and replicas:
            self._file.unlink(missing_ok=True)
            self._new = False
        return self._new


def create(
    directory: Path,
    *,
    cluster: bytes,
    settings: Mapping[str, object],
    generated_id: bool = False,
    secret: bytes = b"",
) -> None:
    """Create a node's directory atomically.

    Args:
        directory: A path that does not exist or is an empty directory.
        cluster: The 16-byte cluster ID.
        settings: The contents of `node.yaml`, which must include `node`.
        generated_id: Whether the cluster ID was generated for this node.
        secret: The shared node secret. Empty if there is none or it is stored elsewhere.

    Raises:
        ConfigError: The path is a mount point.
        DataUnusable: The directory is not empty and was left unchanged, or it cannot be created.
        BindingMissing: LevelDB is not installed. Nothing was created.
    """
    binding()
    reject_mount_point(directory)
    with location_check.as_data_unusable(directory):
        directory.parent.mkdir(parents=True, exist_ok=True)
    with creation_lock(directory.parent), location_check.as_data_unusable(directory):
        if exists(directory):
            raise DataUnusable(f"{directory}: already contains a node; nothing was changed")
        check_empty(directory)
        temp = directory.with_name(f".{directory.name}{TEMP_SUFFIX}")  # only shardkv uses this name
        if location_check.is_present(temp):  # left by an interrupted attempt
            shutil.rmtree(temp)
        write_new_node(
            temp, cluster=cluster, settings=settings, generated_id=generated_id, secret=secret
        )
        temp.rename(directory)
        sync_directory(directory.parent)


def check_empty(directory: Path, ignored: Collection[str] = ()) -> None:
    """Raise `DataUnusable` if a directory has entries other than those named in `ignored`."""
    if any(entry.name not in ignored for entry in file_checks.entries(directory)):
        raise DataUnusable(
            f"{directory}: is not empty and does not contain a node; nothing was changed. "
            "Use a new or empty directory"
        )


def write_new_node(
    temp: Path,
    *,
    cluster: bytes,
    settings: Mapping[str, object],
    generated_id: bool = False,
    secret: bytes = b"",
) -> None:
    """Create the directory `temp` with a new node's files. See `create` for the arguments."""
    temp.mkdir(mode=0o700)
    asyncio.run(_create_databases(temp, NodeIdentity(cluster, NodeId(str(settings["node"])))))
    replace_file(temp / SETTINGS_FILE, sources.render(settings, SETTINGS_HEADING))
    shard_count.save(temp, int(str(settings.get("shards", SHARDS_DEFAULT))))
    if secret:
        node_secret.write(temp, secret)
    if generated_id:
        replace_file(temp / BOOTSTRAP_NODE_FILE, "")
    replace_file(temp / NEW_FILE, "")
    replace_file(temp / access_file.FILE, "", mode=0o600)


def reject_mount_point(directory: Path) -> None:
    """Reject a path that cannot be the target of the rename that creates a node's directory.

    Raises:
        ConfigError: The path is a mount point that contains no node.
    """
    if not exists(directory) and directory.is_mount():
        raise ConfigError(
            f"{directory}: is a mount point and cannot be a node directory; use a "
            f"subdirectory, such as {directory / 'node'}"
        )


def count_restart(directory: Path) -> int:
    """Record a start, and return the number of consecutive restarts within an hour of each other.

    The first start returns 0. A wrong wall clock only makes the node's restart backoff too long or
    too short.
    """
    file = directory / RESTARTS_FILE
    try:
        is_stable = not 0 <= time.time() - file.stat().st_mtime < RESTARTS_SECONDS
        before = 0 if is_stable else int(file.read_text())
    except OSError, ValueError:  # the first start, or a damaged file
        before = -1
    try:
        file.write_text(f"{before + 1}\n")
    except OSError as error:  # perhaps a full disk; back off as after the first restart
        log.warning("failed to write %s: %s", file, error)
    return before + 1


@contextmanager
def creation_lock(parent: Path) -> Iterator[None]:
    """Lock `parent` so that only one process at a time creates a directory in it.

    The OS releases the lock when the process exits, and no lock file is left behind.

    Raises:
        DataInUse: Another process held the lock for `CREATE_LOCK_SECONDS`.
    """
    handle = os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    until = time.monotonic() + CREATE_LOCK_SECONDS
    try:
        while not try_lock(handle):
            if time.monotonic() > until:
                raise DataInUse(
                    f"{parent}: locked by another process that is creating a node there"
                )
            time.sleep(0.01)
        try:
            yield
        finally:
            # a child forked in the meantime shares the descriptor
            unlock(handle)
    finally:
        os.close(handle)


async def _create_databases(directory: Path, identity: NodeIdentity) -> None:
    data = LevelDB.create(directory / DATA_DATABASE, DATA_OPTIONS, on_failure=lambda _: None)
    await data.close()
    log = LevelDB.create(directory / LOG_DATABASE, LOG_OPTIONS, on_failure=lambda _: None)
    promises = PromiseFiles(directory, lambda _: None)  # No node runs yet, so raise, do not exit.
    store = await LogStore.create(log, promises.slots, identity)
    await store.close()
    promises.close()
    await log.close()


class PromiseFiles:
    """The two copies of a node's promise file, and the thread that writes them."""

    def __init__(self, directory: Path, on_failure: OnFailure = abort_process) -> None:
        self._worker = worker = Worker("promise")
        first, second = (
            FileSlot(directory / name, worker, on_failure=on_failure) for name in PROMISES
        )
        self.slots = first, second

    def close(self) -> None:
        """Wait for the thread to finish, and close the files."""
        self._worker.stop()
        for slot in self.slots:
            slot.close()


def read_nodes_file(file: Path) -> dict[str, tuple[str, ...]]:
    """Return each node's saved addresses, the client address first, or {} if the file is lost."""
    try:
        lines = file.read_text(encoding="utf-8").splitlines()
    except FileNotFoundError:
        return {}
    except (OSError, UnicodeDecodeError) as error:
        log.warning("failed to read %s: %s", file, error)
        return {}
    return {words[0]: tuple(words[1:]) for line in lines if (words := line.split())}


def load_endpoints(directory: Path) -> list[str]:
    """Return the valid client addresses among those that the node has saved.

    They are needed at startup if all the nodes in `node.yaml` are gone by then.
    """
    saved = [at[0] for at in read_nodes_file(directory / NODES_FILE).values() if at]
    found = []
    for address in saved or read_nodes_file(directory / ENDPOINTS_FILE):
        with suppress(ValueError):  # It is damaged, or the in-process address of an embedded store.
            found.append(values.address(address))
    return found


class SharedNodeInUse(DataInUse):
    """The directory is a shared embedded store that has clients."""


class NodeLock:
    """An exclusive lock on a node's directory. The OS releases it when the process exits."""

    def __init__(self, directory: Path, *, takes_over: bool = True) -> None:
        """Acquire the lock.

        Args:
            takes_over: Whether to stop the node of a shared store if it has no clients.

        Raises:
            DataUnusable: The directory contains no node. Nothing is created.
            DataInUse: Another process is using the directory.
        """
        if not exists(directory):
            if location_check.is_present(directory / CLUSTER_FILE):
                raise DataUnusable(
                    f"{directory}: contains a whole cluster, with one subdirectory per node; "
                    f"run it with `shardkv up --data {directory}`"
                )
            raise DataUnusable(
                f"{directory}: not initialized; run `shardkv init --data DIR --node NAME --join "
                "ADDRESS` to join a running cluster, or `shardkv up` to create a cluster"
            )
        try:
            self._acquire(directory)
        except DataInUse:
            if not takes_over:
                raise
            if not shared_files.stop_idle_node(directory):
                raise SharedNodeInUse(
                    f"{directory}: in use as a shared store; stop the programs that have it open"
                ) from None
            self._acquire(directory)
        if takes_over:  # The node of a shared store waits by itself.
            try:
                shared_files.wait_for_lease(directory)
            except BaseException:
                self.release()
                raise

    def _acquire(self, directory: Path) -> None:
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        with location_check.as_data_unusable(directory):
            self._handle = os.open(directory / LOCK_FILE, flags, 0o600)
        try:
            for _ in range(LOCK_TRIES - 1):
                if try_lock(self._handle):
                    break
                time.sleep(LOCK_PAUSE_SECONDS)
            else:
                take_lock(self._handle)
        except OSError as error:
            os.close(self._handle)
            if not isinstance(error, LockHeld):
                raise
            raise DataInUse(
                f"{directory}: in use by {error.holder}: a node is already running there"
            ) from error
        register_lock(self._handle)
        os.ftruncate(self._handle, 0)
        os.write(self._handle, b"%d\n" % os.getpid())

    def release(self) -> None:
        release_lock(self._handle)


def running_pid(directory: Path) -> int | None:
    """Return the PID of the process running on a node's directory, or None if there is none.

    Raises:
        DataInUse: A process holds the lock but has not written its PID yet.
    """
    try:
        handle = os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None  # the node has never run
    try:
        take_lock(handle, shared=True)
    except LockHeld as held:
        written = os.read(handle, 32).strip()
        if not written.isdigit():
            raise DataInUse(
                f"{directory}: in use by {held.holder}: a node is starting there"
            ) from held
        return int(written)
    finally:
        os.close(handle)  # also releases the lock if it was acquired
    return None


def identity(directory: Path) -> NodeIdentity:
    """Read a node's identity from its promise, without writing anything or opening a database.

    Raises:
        DataUnusable: Both copies of the promise are damaged or missing.
    """
    promises = PromiseFiles(directory)
    try:
        found = find_promise(promises.slots)
    finally:
        promises.close()
    if found.promise is None:
        names = " and ".join(str(directory / name) for name in PROMISES)
        raise DataUnusable(
            f"{names}: missing or damaged, so the node's promise is unknown. Restore both "
            f"files, or {NEW_NODE_HINT}"
        )
    return found.promise.identity


@dataclass(frozen=True, slots=True)
class NodeDatabases:
    """A node's open and verified databases."""

    log_disk: LevelDB
    data_disk: LevelDB
    log_store: LogStore
    promises: PromiseFiles
    monitor: StorageMonitor
    unreadable: Sequence[UnreadableValue]
    """One damaged value of each group that had any at startup."""
    are_rows_verified: bool = True
    """Whether the startup has read all rows. Otherwise, `background_check.py` must."""

    async def disk_bytes(self) -> int:
        """Return the current size of both databases' files."""
        return await asyncio.to_thread(directory_bytes, self.log_disk.path, self.data_disk.path)

    async def close(self) -> None:
        """Write the final promise and close both databases. No operation may be in flight.

        Raises:
            StorageFailed: The promise was not written, as is the case after any earlier failure.
                Everything is closed regardless.
        """
        try:
            await self.log_store.close()
        finally:
            await self.monitor.close()
            self.promises.close()
            await self.data_disk.close()
            await self.log_disk.close()


def _promised_write(directory: Path) -> int:
    """Return the write number that the log database must have reached, or 0 if it is unknown."""
    with closing(PromiseFiles(directory)) as promises:
        promise = find_promise(promises.slots).promise
    return 0 if promise is None else promise.write_number


async def open_databases(
    directory: Path,
    expected: NodeIdentity,
    *,
    compression: str = table.NO_COMPRESSION,
    bloom_filter_bits: int = 0,
    on_failure: OnFailure = abort_process,
    is_embedded: bool = False,
) -> NodeDatabases:
    """Open both databases, bring them to the current format, and verify them.

    Args:
        compression: The compression of newly written data tables. Each table records its own.
        bloom_filter_bits: Bloom filter bits per key in those tables, or 0 for no filter.
        on_failure: Called on the first failed write or sync. If it returns, the database raises
            `StorageFailed` for that write and every later one.
        is_embedded: Whether to keep the WAL short, and to skip the check of all rows if there is no
            sign of damage.

    Raises:
        DataUnusable: A database is damaged, truncated or missing, belongs to another node, or is
            from a newer version. The message says which, and what to do.
    """
    for database in (LOG_DATABASE, DATA_DATABASE):
        if not location_check.is_present(directory / database):
            raise DataUnusable(
                f"{directory / database}: missing from an initialized node. Restore it if it "
                f"was moved. Otherwise: {REJOIN_ADVICE}"
            )
    with location_check.as_data_unusable(directory):
        if missing_wal.has_no_wal(directory / LOG_DATABASE):
            missing_wal.check_tables_suffice(directory / LOG_DATABASE, _promised_write(directory))
    written = RecentValueFiles()
    log_disk = LevelDB.open(
        directory / LOG_DATABASE,
        EMBEDDED_LOG_OPTIONS if is_embedded else LOG_OPTIONS,
        trust_log=True,
        on_failure=on_failure,
        written=written,
    )
    promises = PromiseFiles(directory, on_failure)
    data_disk: LevelDB | None = None
    try:
        log_store = await LogStore.open(log_disk, promises.slots, expected)
        options = replace(
            DATA_OPTIONS,
            compression=None if compression == table.NO_COMPRESSION else compression,
            bloom_filter_bits=bloom_filter_bits,
        )
        data = directory / DATA_DATABASE
        was_checked = row_check.is_checked(data)
        await upgrade_directory(log_disk, data, options, may_have_splits=not was_checked)
        data_disk = LevelDB.open(
            data, options, trust_log=False, on_failure=on_failure, written=written
        )
        with location_check.as_data_unusable(directory):
            may_skip_rows = is_embedded and was_checked
            verifies_rows = not may_skip_rows or row_check.needs_check_at_open(data_disk)
        unreadable: Sequence[UnreadableValue] = ()
        if verifies_rows:
            row_check.forget_check(data_disk)
            gids = [record.gid for record in log_store.replicas()]
            unreadable = await row_check.verify_all_rows(data_disk, gids)
        if not unreadable:
            row_check.record_check(data)
        await check_levels(log_store, data_disk)
        with location_check.as_data_unusable(directory):
            inspector = StorageInspector(directory / LOCK_FILE, log_disk, data_disk, promises.slots)
            monitor = StorageMonitor(inspector)
    except BaseException:
        if data_disk is not None:
            await data_disk.close()
        await log_disk.close()
        promises.close()
        raise
    return NodeDatabases(
        log_disk, data_disk, log_store, promises, monitor, unreadable, verifies_rows
    )
