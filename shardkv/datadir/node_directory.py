"""A node's directory: how it is made, found and opened.

    node.yaml             settings (`shardkv init` wrote them; yours to edit)
    node.log              what the node has to say, rotated
    audit.log             logins, refusals, operators' changes and backups, rotated
    LOCK                  locked while the node runs; holds the number of its process
    log/                  the log database: every group's Raft log and kept writes, all synced
    data/                 the data database: state machines; what it lacks the Raft logs replay
    promise-a, promise-b  what the node must never forget, written in turn
    shards                how many shards the cluster has (`shard_count.py`); found again if lost
    endpoints             where the cluster's nodes were last heard of; may be lost
    node.secret           what the nodes share to know each other (`node_secret.py`)
    access                who may do what, as the controller said last (`access_file.py`)
    nodes                 which nodes there are, as the controller said last; may be lost
    restarts              how often it was started again lately; may be lost
    founder               empty; there only if the cluster's id was drawn here (`shardkv auto`)
    new                   empty; there until the node is given its first replica

The directory is made aside and then renamed: one that exists is whole.
"""

import asyncio
import errno
import fcntl
import logging
import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from raft.disk.large_values import RecentValueFiles
from raft.disk.leveldb import DATA_OPTIONS, LOG_OPTIONS, LevelDB
from raft.disk.log_store import LogStore
from raft.disk.process import OnFailure, abort_process, holder, register_lock, release_lock
from raft.disk.promise import find_promise
from raft.disk.records import SIGN_LARGE, START_AGAIN, NodeIdentity
from raft.disk.slot import FileSlot
from raft.disk.worker import Worker
from raft.errors import DataInUse, DataUnusable
from raft.types import NodeId
from shardkv.datadir import access_file, cluster_file, location_check, node_secret, shard_count
from shardkv.datadir.cluster_file import replace_file, sync_directory
from shardkv.limits import SHARDS_DEFAULT
from shardkv.settings import sources, table, values
from shardkv.settings.sources import SETTINGS_FILE as SETTINGS_FILE
from shardkv.settings.table import ConfigError

log = logging.getLogger("shardkv.nodedir")

LOG_FILE: Final = "node.log"
AUDIT_FILE: Final = "audit.log"
LOCK_FILE: Final = "LOCK"
LOCK_TRIES: Final = 3
LOCK_PAUSE_SECONDS: Final = 0.005
"""The pause between tries: `running_pid`, which only looks whether a node runs,
locks it for a moment."""
ENDPOINTS_FILE: Final = "endpoints"
RESTARTS_FILE: Final = "restarts"
RESTARTS_SECONDS: Final = 3600.0
"""A node that is started again so long after it was started before has been calm."""
FOUNDER_FILE: Final = "founder"
NEW_FILE: Final = "new"
LOG_DATABASE: Final = "log"
DATA_DATABASE: Final = "data"
LAST_KEY: Final = b"\xff" * 32
"""Above every key: they begin with an ASCII letter."""
NEW_NODE: Final = "remove the directory and add a new node to the cluster"
MAKING: Final = ".shardkv-making"
"""How the name of a directory ends that is not whole yet."""
MAKING_SECONDS_MAX: Final = 30.0
ROWS_PER_CHECK: Final = 16
TURN_SECONDS: Final = 0.02
PROGRESS_SECONDS: Final = 5.0
PROMISES: Final = ("promise-a", "promise-b")


def exists(directory: Path) -> bool:
    """Whether a node's directory is there, whole or damaged.

    Raises:
        DataUnusable: this user may not look.
    """
    try:
        return (directory / SETTINGS_FILE).exists() or (directory / LOG_DATABASE).exists()
    except OSError as error:
        whose = (
            "; run this command as the user that created the directory"
            if isinstance(error, PermissionError)
            else ""
        )
        raise DataUnusable(f"{directory}: cannot be read: {error.strerror}{whose}") from error


def generated_cluster_id(directory: Path) -> bool:
    """Whether the cluster's id was drawn for this very directory
    (`process/cluster_formation.py`)."""
    return (directory / FOUNDER_FILE).exists()


def secret_from_sibling_node(directory: Path, cluster: bytes) -> bytes:
    """Return the cluster's node secret from a neighbouring node directory, or nothing.

    For `DIR/kv-1/node`, which need not exist yet, the neighbours are `DIR/kv-1/*` and `DIR/*/node`.
    The latter must belong to this user: `DIR` may be a place such as `/tmp`, where anyone could
    plant a secret.
    """
    directory = directory.absolute()
    cousins = (other / directory.name for other in _entries(directory.parent.parent))
    for other in (*_entries(directory.parent), *filter(_is_ours, cousins)):
        try:
            secret = node_secret.read(other) if exists(other) else b""
            if secret and identity(other).cluster == cluster:
                return secret
        except (DataUnusable, ConfigError):
            continue  # another's, or damaged: it says so itself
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
    """Whether a node never held a replica. If nobody can say, it counts as one that did."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / NEW_FILE
        self._new = self._file.exists()

    def lasts(self, replicas: int) -> bool:
        """Whether it is still so, now that the node holds so many. It is remembered if not."""
        if self._new and replicas:
            self._file.unlink(missing_ok=True)
            self._new = False
        return self._new


def create(
    directory: Path,
    *,
    cluster: bytes,
    settings: Mapping[str, object],
    drew: bool = False,
    secret: bytes = b"",
) -> None:
    """Make a node's directory, wholly or not at all.

    Args:
        directory: Does not exist, or is empty.
        cluster: The cluster's id, 16 bytes.
        settings: What `node.yaml` says; at least `node`.
        drew: Whether the cluster's id was drawn for it.
        secret: What the nodes of the cluster share; empty: nothing, or it lies elsewhere.

    Raises:
        ConfigError: a disk is mounted there.
        DataUnusable: something is there already, and was not touched; or nothing can be made.
    """
    check_place(directory)
    with location_check.unusable(directory):
        directory.parent.mkdir(parents=True, exist_ok=True)
    with _one_at_a_time(directory.parent), location_check.unusable(directory):
        if exists(directory):
            raise DataUnusable(f"{directory}: already contains a node; nothing was changed")
        if directory.exists() and any(directory.iterdir()):
            raise DataUnusable(
                f"{directory}: is not empty and does not contain a node; nothing was changed. "
                "Use a new or empty directory"
            )
        aside = directory.with_name(f".{directory.name}{MAKING}")  # by a name that is only ours
        if aside.exists():  # an earlier attempt died
            shutil.rmtree(aside)
        aside.mkdir(mode=0o700)
        asyncio.run(_fill(aside, NodeIdentity(cluster, NodeId(str(settings["node"])))))
        heading = "Settings for this node. Run `shardkv node --help` to list all keys."
        replace_file(aside / SETTINGS_FILE, sources.render(settings, heading))
        shard_count.remember(aside, int(str(settings.get("shards", SHARDS_DEFAULT))))
        if secret:
            node_secret.write(aside, secret)
        if drew:
            replace_file(aside / FOUNDER_FILE, "")
        replace_file(aside / NEW_FILE, "")
        replace_file(aside / access_file.FILE, "", mode=0o600)
        aside.rename(directory)
        sync_directory(directory.parent)


def check_place(directory: Path) -> None:
    """Refuse a place to which a node's directory, which is made beside it, cannot be renamed.

    Raises:
        ConfigError: a disk is mounted there, and no node is on it.
    """
    if not exists(directory) and directory.is_mount():
        raise ConfigError(
            f"{directory}: is a mount point and cannot be a node directory; use a "
            f"subdirectory, such as {directory / 'node'}"
        )


def count_restart(directory: Path) -> int:
    """Note that the node starts. Returns how often it was started again lately, each time within an
    hour of the time before; 0: it never was. A wall clock that is wrong makes it rest for too long,
    or too briefly, and nothing else."""
    file = directory / RESTARTS_FILE
    try:
        calm = not 0 <= time.time() - file.stat().st_mtime < RESTARTS_SECONDS
        before = 0 if calm else int(file.read_text())
    except (OSError, ValueError):  # it starts for the first time, or the file is damaged
        before = -1
    try:
        file.write_text(f"{before + 1}\n")
    except OSError as error:  # a full disk, perhaps: it rests as after its first restart
        log.warning("failed to write %s: %s", file, error)
    return before + 1


@contextmanager
def _one_at_a_time(parent: Path) -> Iterator[None]:
    """Let one process at a time make something in a directory. The system releases the lock when a
    process ends, and no file is left.

    Raises:
        DataInUse: another process holds the lock for `MAKING_SECONDS_MAX`.
    """
    handle = os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    until = time.monotonic() + MAKING_SECONDS_MAX
    try:
        while not _try_lock(handle):
            if time.monotonic() > until:
                raise DataInUse(
                    f"{parent}: locked by another process that is creating a node there"
                )
            time.sleep(0.01)
        try:
            yield
        finally:
            fcntl.flock(handle, fcntl.LOCK_UN)  # a child that was forked meanwhile has it open too
    finally:
        os.close(handle)


def _try_lock(handle: int) -> bool:
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno != errno.EWOULDBLOCK:
            raise
        return False
    return True


async def _fill(directory: Path, identity: NodeIdentity) -> None:
    data = LevelDB.create(directory / DATA_DATABASE, DATA_OPTIONS)
    await data.close()
    log = LevelDB.create(directory / LOG_DATABASE, LOG_OPTIONS)
    promises = PromiseFiles(directory)
    store = await LogStore.create(log, promises.slots, identity)
    await store.close()
    promises.close()
    await log.close()


class PromiseFiles:
    """The two copies of a node's promise, and the thread that writes them."""

    def __init__(self, directory: Path, on_failure: OnFailure = abort_process) -> None:
        self._worker = worker = Worker("promise")
        first, second = (
            FileSlot(directory / name, worker, on_failure=on_failure) for name in PROMISES
        )
        self.slots = first, second

    def close(self) -> None:
        """Let the thread finish, and close the files."""
        self._worker.stop()
        for slot in self.slots:
            slot.close()


def remember_endpoints(directory: Path, addresses: Sequence[str]) -> None:
    """Keep where the cluster's nodes take calls. It is needed at a start if all nodes that
    `node.yaml` names are gone by then. A failure is logged and changes nothing."""
    try:
        replace_file(directory / ENDPOINTS_FILE, "".join(f"{to}\n" for to in addresses))
    except OSError as error:
        log.warning("failed to write %s: %s", directory / ENDPOINTS_FILE, error)


def remembered_endpoints(directory: Path) -> list[str]:
    """What `remember_endpoints` kept last, without what is no address."""
    try:
        lines = (directory / ENDPOINTS_FILE).read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        if not isinstance(error, FileNotFoundError):
            log.warning("failed to read %s: %s", directory / ENDPOINTS_FILE, error)
        return []
    found = []
    for line in lines:
        try:
            found.append(values.address(line))
        except ValueError as error:
            log.warning("%s: %r %s", directory / ENDPOINTS_FILE, line[:64], error)
    return found


class NodeLock:
    """Held while a node runs on its directory. The system releases it when the process ends."""

    def __init__(self, directory: Path) -> None:
        """
        Raises:
            DataUnusable: no node was made there. Nothing is created.
            DataInUse: another process runs on it.
        """
        if not exists(directory):
            if (directory / cluster_file.NAME).exists():
                raise DataUnusable(
                    f"{directory}: contains a whole cluster, with one subdirectory per node; "
                    f"run it with `shardkv up --data {directory}`"
                )
            raise DataUnusable(
                f"{directory}: not initialized; run `shardkv init` to create a node for a "
                "running cluster, or `shardkv up` to create a cluster"
            )
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        with location_check.unusable(directory):
            self._handle = os.open(directory / LOCK_FILE, flags, 0o600)
        for tries_left in reversed(range(LOCK_TRIES)):
            try:
                fcntl.flock(self._handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except OSError as error:
                if error.errno == errno.EWOULDBLOCK and tries_left:
                    time.sleep(LOCK_PAUSE_SECONDS)
                    continue
                by = holder(self._handle)
                os.close(self._handle)
                if error.errno != errno.EWOULDBLOCK:
                    raise
                raise DataInUse(
                    f"{directory}: in use by {by}: a node is already running there"
                ) from error
        register_lock(self._handle)
        os.ftruncate(self._handle, 0)
        os.write(self._handle, b"%d\n" % os.getpid())

    def release(self) -> None:
        release_lock(self._handle)


def running_pid(directory: Path) -> int | None:
    """The number of the process that runs on a node's directory; None if none does.

    Raises:
        DataInUse: one does, but has not written its number yet.
    """
    try:
        handle = os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None  # it has never run
    try:
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno != errno.EWOULDBLOCK:
            raise
        written = os.read(handle, 32).strip()
        if not written.isdigit():
            by = holder(handle)
            raise DataInUse(f"{directory}: in use by {by}: a node is starting there") from error
        return int(written)
    finally:
        os.close(handle)  # and with it the lock, if we got it
    return None


def identity(directory: Path) -> NodeIdentity:
    """Whose directory it is, by its promise. Nothing is written, and no database is opened.

    Raises:
        DataUnusable: both copies of the promise are damaged or gone.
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
            f"files, or {NEW_NODE}"
        )
    return found.promise.identity


@dataclass(frozen=True, slots=True)
class NodeDatabases:
    """A node's databases, checked and open."""

    log_disk: LevelDB
    data_disk: LevelDB
    log_store: LogStore
    promises: PromiseFiles

    async def close(self) -> None:
        """Write the last promise and close both; nothing may be under way.

        Raises:
            StorageFailed: the promise was not written, as after any earlier failure. All is closed.
        """
        try:
            await self.log_store.close()
        finally:
            self.promises.close()
            await self.data_disk.close()
            await self.log_disk.close()


async def verify_all_rows(disk: LevelDB) -> None:
    """Read every row once, so that a damaged table is found now, and not in a month by whoever asks
    for a row in it. LevelDB checks each block as it is read, and ends the process if one is bad.

    This reads about 300 MB a second. The loop gets its turn in between, so a starting node answers
    calls.
    """
    loop = asyncio.get_running_loop()
    told = began = loop.time()
    turn_ends = began + TURN_SECONDS
    rows = 0
    for _ in disk.range(b"", LAST_KEY):
        rows += 1
        if rows % ROWS_PER_CHECK == 0 and (now := loop.time()) > turn_ends:
            if now - told > PROGRESS_SECONDS:
                told = now
                log.info("verifying the data", extra={"rows": rows})
            await asyncio.sleep(0)
            turn_ends = loop.time() + TURN_SECONDS
    log.info("data verified", extra={"rows": rows, "seconds": f"{loop.time() - began:.2f}"})


async def open_databases(
    directory: Path,
    expected: NodeIdentity,
    *,
    compression: str = table.NO_COMPRESSION,
    bloom_filter_bits: int = 0,
    on_failure: OnFailure = abort_process,
) -> NodeDatabases:
    """Open both databases and check them against the promise.

    Args:
        compression: For tables of the data that are written from now on; each table says what it
            has.
        bloom_filter_bits: For each key in such tables; 0: they have no filter.
        on_failure: Called at the first write or sync that fails. If it returns, the database raises
            StorageFailed, then and at every further write.

    Raises:
        DataUnusable: damaged, cut, missing, another node's or newer; says which, and what to do.
    """
    for database in (LOG_DATABASE, DATA_DATABASE):
        if not (directory / database).exists():
            raise DataUnusable(
                f"{directory / database}: missing from an initialized node. Restore it if it "
                f"was moved. Otherwise: {START_AGAIN}"
            )
    written = RecentValueFiles()
    log_disk = LevelDB.open(
        directory / LOG_DATABASE,
        LOG_OPTIONS,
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
        data_disk = LevelDB.open(
            directory / DATA_DATABASE,
            options,
            trust_log=False,
            on_failure=on_failure,
            written=written,
        )
        if data_disk.has_large_values:
            await log_store.put_up_sign(SIGN_LARGE)
        data_disk.when_large = log_store.sign_large
        await verify_all_rows(data_disk)
    except BaseException:
        if data_disk is not None:
            await data_disk.close()
        await log_disk.close()
        promises.close()
        raise
    return NodeDatabases(log_disk, data_disk, log_store, promises)
