"""The embedded store: a complete node inside the calling process, on disk or in memory.

The node runs the controller and one store group, each with a single voter, behind the same servers
and client as a cluster. It therefore gives the same guarantees: every write is synced and applied
exactly once, and every read sees all acknowledged writes. Creation consists of idempotent steps, so
an interrupted creation is completed when the store is next opened.
"""

import asyncio
import errno
import logging
import os
import secrets
import shlex
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from os import PathLike
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import raft.errors
from labrpc.clock import is_frozen
from labrpc.inproc import InprocTransport
from labrpc.transport import Address
from raft.core.config import RaftConfig
from raft.disk.leveldb import LevelDB
from raft.disk.log_store import LogStore
from raft.disk.memory import MemoryDisk, MemorySlot
from raft.disk.process import is_leveldb_inherited
from raft.disk.records import REJOIN_ADVICE, NodeIdentity
from raft.errors import BindingMissing, DataInUse, RaftError, StorageFailed
from raft.host.background import cancel_and_wait, start_background_task
from raft.host.frames import FrameCodec
from raft.host.host import CompactionConfig, Host
from raft.host.sender import FrameSender
from raft.types import GroupUuid
from shardctrler.commands import JoiningGroup
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import CONTROLLER, GroupMember, NodeAddresses, ShardId
from shardkv.client.internals import internals_of
from shardkv.common.limits import SHARDS_DEFAULT
from shardkv.datadir import (
    in_place,
    location_check,
    node_directory,
    permissions,
    row_check,
    shard_count,
    store_path,
)
from shardkv.datadir.background_check import BackgroundCheck, start_of_shard
from shardkv.datadir.disk_space import DiskSpace, disk_usage
from shardkv.datadir.storage_inspector import TAKEN_OVER
from shardkv.datadir.storage_monitor import StorageMonitor
from shardkv.datadir.store_path import check_shard_range, check_shards
from shardkv.datadir.store_path import directory_of as directory_of
from shardkv.embedded.client import EmbeddedStore
from shardkv.embedded.reads import EmbeddedReads
from shardkv.errors import Closed, DataUnusable, InvalidArgument, StoreInUse, Unavailable
from shardkv.group.server.group import GroupServer
from shardkv.group.server.node_services import NodeServices, always
from shardkv.node import promotion
from shardkv.node.assembly import GroupServices
from shardkv.node.compaction import Compactor, compact_embedded
from shardkv.node.promotion import GROUP as GROUP
from shardkv.node.promotion import NODE as NODE
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.settings import sources, table
from shardkv.settings.sources import Settings
from shardkv.store.async_store import TIMEOUT_SECONDS, AsyncStore
from shardkv.util.closing import run_shielded

log = logging.getLogger("shardkv.embedded")

MEMORY_COMPACTION: Final = CompactionConfig(log_bytes_max=1024 * 1024, keep_entries=0)
"""An in-memory store keeps its Raft log short: flushes are free, and there are no followers."""
DISK_COMPACTION: Final = CompactionConfig(
    log_bytes_max=2 * 1024 * 1024, log_entries_max=2_000, keep_entries=0
)
"""Bounds the log that `open` verifies and replays after a crash."""
CLOSED_LOG_BYTES_MAX: Final = 8 * 1024
"""`close` truncates a longer log. Replaying a shorter one is cheaper than the flush."""
CHECKPOINT_SECONDS: Final = 5.0
BOOTSTRAP_SECONDS: Final = 30.0
LEVEL_SECONDS: Final = 1.0
"""How long opening waits for the newest feature level."""
LEVEL_POLL_SECONDS: Final = 0.002
COPY_OUT_ADVICE: Final = "copy the keys to a new store before you close this one"
RESTORE_ADVICE: Final = (
    "restore its whole directory from a copy, or run `shardkv rescue {directory} --to "
    "NEW_DIRECTORY`, which copies the keys that are still readable. For the steps, see "
    '"Back up, restore and move a store" in docs/embedded.md.'
)


class EmbeddedNode(NamedTuple):
    """A running embedded node, and its client within this process."""

    store: AsyncStore
    cluster: bytes
    assembly: GroupServices
    transport: InprocTransport
    has_failed: Callable[[], bool]
    storage_alarm: Callable[[], str]
    """Returns the damage for which writes are rejected, or "" if there is none."""


@asynccontextmanager
async def open_store(
    path: str | PathLike[str] | None, *, shards: int | None = None, timeout: float = TIMEOUT_SECONDS
) -> AsyncIterator[AsyncStore]:
    """Open a store for this process alone, and yield its client. See `open_node`."""
    async with open_node(path, shards=shards, timeout=timeout) as node:
        yield node.store


@asynccontextmanager
async def open_node(
    path: str | PathLike[str] | None,
    *,
    shards: int | None = None,
    timeout: float = TIMEOUT_SECONDS,
    is_shared: bool = False,
) -> AsyncIterator[EmbeddedNode]:
    """Open the store in a directory, creating it if the directory is missing or empty.

    While the disk has no more free space than is needed to reopen the store, writes raise
    `DiskFull`; reads and deletes still work. A disk failure closes the store and is logged.
    Operations in flight then have an unknown outcome, and later ones raise `Closed`. If files
    are deleted and cannot be restored, writes raise `DataUnusable`.

    Args:
        path: The store's directory, or None for a new in-memory store.
        shards: The number of shards of a new store (default 64). For an existing store, it must
            match the number that the store was created with.
        timeout: The default timeout of an operation, in seconds.
        is_shared: Whether this process is the node of a shared store (`shared/`).

    Raises:
        StoreInUse: The store is already open, in this process or another one.
        DataUnusable: The directory contains something else, or damage was found. Nothing was
            changed. Most rows of a large store are verified only after it has opened.
        InvalidArgument: The number of shards is out of range or does not match the store, or this
            process was forked from one that had opened a store on disk.
        ImportError: The store is on disk, and no LevelDB binding is installed.
    """
    check_shard_range(shards)
    if is_frozen(asyncio.get_running_loop()):
        raise InvalidArgument(
            "cannot open a store because the event loop's clock is frozen, so its timers never "
            "fire; with freezegun, pass real_asyncio=True or use the blocking shardkv.open"
        )
    try:
        opening = (
            _open_in_memory(shards, timeout)
            if path is None
            else _open_on_disk(store_path.resolve(Path(path)), shards, timeout, is_shared)
        )
        async with opening as node:
            yield node
    except (raft.errors.DataUnusable, table.ConfigError) as error:
        raise DataUnusable(_storage_error_message(error, path)) from error
    except BindingMissing as error:
        raise ImportError(str(error)) from error


@asynccontextmanager
async def _open_in_memory(shards: int | None, timeout: float) -> AsyncIterator[EmbeddedNode]:
    identity = NodeIdentity(secrets.token_bytes(16), NODE)
    log_store = await LogStore.create(MemoryDisk(), (MemorySlot(), MemorySlot()), identity)
    closing = AsyncExitStack()
    closing.push_async_callback(log_store.close)
    try:
        storage = _Storage(
            identity,
            log_store,
            MemoryDisk(),
            shards or SHARDS_DEFAULT,
            compaction=MEMORY_COMPACTION,
        )
        node = await _start_node(storage, timeout, _StorageFailureHandler(None), closing)
        internals_of(node.store).compactor = partial(compact_embedded, None)
        yield node
    finally:
        await run_shielded(closing.aclose())


def _storage_error_message(error: BaseException, path: str | PathLike[str] | None) -> str:
    """Return a storage error's message with its advice adapted to an embedded store."""
    text = str(error).replace(node_directory.NEW_NODE_HINT, "open a new store")
    return text.replace(REJOIN_ADVICE, f"The store is unusable: {_restore_advice(path)}")


def _restore_advice(path: str | PathLike[str] | None) -> str:
    return RESTORE_ADVICE.format(directory=shlex.quote(os.fspath(path or "")))


@asynccontextmanager
async def _open_on_disk(
    directory: Path, shards: int | None, timeout: float, is_shared: bool
) -> AsyncIterator[EmbeddedNode]:
    async with AsyncExitStack() as stack:
        try:
            with location_check.as_data_unusable(directory):
                permissions.check(directory)
            if not node_directory.exists(directory):
                _check_not_forked(directory)
                loop = asyncio.get_running_loop()
                await loop.run_in_executor(None, _create_directory, directory, shards)
            promotion.check_not_in_cluster(directory)
            stack.callback(node_directory.NodeLock(directory, takes_over=not is_shared).release)
            # This follows the lock, so that a store that the parent holds raises `StoreInUse`.
            _check_not_forked(directory)
            node = await stack.enter_async_context(
                _open_locked(directory, shards, timeout, is_shared)
            )
        except DataInUse as error:  # The directory and each database have their own locks.
            raise _in_use_error(directory, error) from error
        yield node


def _check_not_forked(directory: Path) -> None:
    if is_leveldb_inherited():
        raise InvalidArgument(
            f"cannot open {directory}: this process was forked after its parent had opened an "
            "embedded store, and LevelDB would hang in it. Pass shared=True, or start the process "
            'with multiprocessing\'s "spawn" method'
        )


def _in_use_error(directory: Path, error: DataInUse) -> StoreInUse:
    """Return an error that names the store's holder and the remedy."""
    try:
        pid = node_directory.running_pid(directory)
    except DataInUse:
        pid = None
    holder = {None: "another process", os.getpid(): "this process"}.get(pid, f"process {pid}")
    if isinstance(error, node_directory.SharedNodeInUse):
        reason = f"{holder} serves it as a shared store. Open it with shared=True too"
    else:
        reason = (
            f"the store is already open in {holder}. Close it there, or pass shared=True to every "
            "shardkv.open of it"
        )
        if addresses := node_directory.load_endpoints(directory):
            reason += f". If that is `shardkv node`, connect to {','.join(addresses)} instead"
    return StoreInUse(os.fspath(directory), reason)


def _create_directory(directory: Path, shards: int | None) -> None:
    """Create the store's directory. Call this in a thread: it blocks and runs an event loop."""
    settings = _initial_settings(shards)
    in_place.ensure_created(directory, cluster=secrets.token_bytes(16), settings=settings)


def _initial_settings(shards: int | None) -> dict[str, object]:
    return {"node": str(NODE), "shards": shards if shards is not None else SHARDS_DEFAULT}


def _load_settings(directory: Path, shards: int | None) -> Settings:
    """Return a store's settings. Only a file that was edited needs the slow YAML library."""
    file = directory / node_directory.SETTINGS_FILE
    if not location_check.is_present(file):
        raise DataUnusable(
            f"{file}: is missing. Put it back, or create it with default settings: "
            f"`echo 'node: {NODE}' > {shlex.quote(str(file))}`"
        )
    # A store opens no port, so a public address that was saved by `shardkv node` needs no TLS.
    flags = {"insecure_listen": "true"}
    initial = _initial_settings(shards)
    unedited = sources.render(initial, node_directory.SETTINGS_HEADING).encode()
    with suppress(OSError):  # `load` explains it.
        if file.stat().st_size == len(unedited) and file.read_bytes() == unedited:
            given = {
                key: sources.RawValue(str(value), str(file), "file")
                for key, value in initial.items()
            }
            return sources.load(flags=flags, fallback=given)
    return sources.load(flags=flags, file=file)


@asynccontextmanager
async def _open_locked(
    directory: Path, shards: int | None, timeout: float, is_shared: bool
) -> AsyncIterator[EmbeddedNode]:
    identity = node_directory.identity(directory)
    if identity.node != NODE:
        raise DataUnusable(
            f"{directory}: belongs to node {identity.node} of a cluster; start it with "
            "`shardkv node`, or open another directory"
        )
    saved_shards = shard_count.read_saved(directory)
    settings = _load_settings(directory, saved_shards)
    check_shards(directory, shards, saved_shards)
    failures = _StorageFailureHandler(directory)
    closing = AsyncExitStack()  # closes in reverse order
    try:
        with _reporting_damage(directory):
            databases = await node_directory.open_databases(
                directory,
                identity,
                compression=settings.config.compression,
                bloom_filter_bits=settings.config.bloom_filter_bits,
                on_failure=failures.on_failure,
                is_embedded=True,
            )
            closing.push_async_callback(databases.close)
            closing.enter_context(failures.watching(databases))
            if databases.unreadable:  # There is no other replica from which to repair it.
                raise raft.errors.DataUnusable(f"{databases.unreadable[0]}. {REJOIN_ADVICE}")
            databases.data_disk.on_unreadable = databases.data_disk.abort
            databases.monitor.last_resort = COPY_OUT_ADVICE
            promotion.check_sole_member(directory, databases.log_store)
            nshards = await _count_shards(directory, settings, databases, shards)
            space = DiskSpace(lambda: disk_usage(directory), percent_min=0)
            space.reserve_for(databases.data_disk, databases.log_disk)
            closing.push_async_callback(space.close)
            storage = _Storage(
                identity,
                databases.log_store,
                databases.data_disk,
                nshards,
                space.check_before_write,
                DISK_COMPACTION,
                is_shared=is_shared,
                monitor=databases.monitor,
            )
            node = await _start_node(storage, timeout, failures, closing)
            assert failures.host is not None
            compactor = Compactor.of(failures.host, databases)
            closing.push_async_callback(compactor.close)
            compactor.serve(node.transport)
            compactor.start()
            internals_of(node.store).compactor = partial(compact_embedded, compactor)
            closing.push_async_callback(_checkpoint, failures.host, databases)
            if not databases.are_rows_verified:
                closing.push_async_callback(
                    cancel_and_wait, _start_check(directory, databases, nshards)
                )
        yield node
    finally:
        await run_shielded(closing.aclose())  # a half-closed store could not be reopened


def _start_check(
    directory: Path, databases: node_directory.NodeDatabases, nshards: int
) -> asyncio.Task[None]:
    """Start verifying the rows that opening has skipped."""
    disk, advice = databases.data_disk, f"Close the store, and {_restore_advice(directory)}"
    check = BackgroundCheck(disk, (CONTROLLER, GROUP), databases.monitor, advice)
    position = start_of_shard(disk, GROUP, ShardId(secrets.randbelow(nshards)))
    return start_background_task(check.run(position), "failed to verify the data")


async def _checkpoint(host: Host, databases: node_directory.NodeDatabases) -> None:
    """Flush the data and truncate a long log, which the next `open` would verify and replay.

    This is optional, so it is skipped if the flush might fail. A damaged store also keeps its log
    for `shardkv rescue`.
    """
    disks = databases.log_disk, databases.data_disk
    if host.log_bytes(GROUP) <= CLOSED_LOG_BYTES_MAX or databases.monitor.alarms:
        return
    if host.has_disk_space() and all(d.can_create_files() and not d.has_failed for d in disks):
        with suppress(StorageFailed, TimeoutError):  # The database reports its own failure.
            async with asyncio.timeout(CHECKPOINT_SECONDS):
                await host.compact()


class _Storage(NamedTuple):
    """The open storage that a store runs on, in a directory or in memory."""

    identity: NodeIdentity
    log_store: LogStore
    data_disk: LevelDB | MemoryDisk
    nshards: int
    has_disk_space: Callable[[], bool] = always
    """Returns whether there is enough free space for writes."""
    compaction: CompactionConfig = CompactionConfig()
    is_shared: bool = False
    """Whether clients may have outlived the previous node, and will retry their writes."""
    monitor: StorageMonitor | None = None

    def alarm(self) -> str:
        """Return the damage for which writes are rejected, or "" if there is none."""
        if self.monitor is None or self.monitor.is_durable():
            return ""
        return ". ".join(self.monitor.alarms)


async def _start_node(
    storage: _Storage, timeout: float, failures: "_StorageFailureHandler", closing: AsyncExitStack
) -> EmbeddedNode:
    """Start the node and its client. `closing` receives the callbacks that stop them."""
    transport = InprocTransport(Address(str(NODE)))
    rng = Random(secrets.randbits(128))
    host = failures.host = _create_host(storage, transport.address, rng)
    closing.callback(host.stop, "the store was closed")
    closing.push_async_callback(transport.close)
    await _bootstrap_groups(host)
    address = transport.address
    assembly = GroupServices(
        host,
        transport,
        addresses=NodeAddresses(client=address, peer=address),
        nshards=storage.nshards,
        endpoints=[address],
        rng=rng,
        services=NodeServices(
            has_disk_space=storage.has_disk_space,
            is_durable=always if storage.monitor is None else storage.monitor.is_durable,
            wall=lambda: time.time(),  # Tests may replace the function.
            is_embedded=True,
        ),
    )
    closing.push_async_callback(assembly.close)
    await assembly.open()
    await _join_store_group(assembly, host, address)
    group = assembly.groups[GROUP]
    await _raise_feature_level(group.server)
    closing.push_async_callback(group.server.key_expirer.record_time)
    closing.push_async_callback(group.sessions.record_ages)
    with suppress(RaftError):  # The first request then waits for this, or reports the cause.
        await group.server.key_expirer.wait_ready()
    if not storage.is_shared:
        await group.sessions.expire_all()
    disk, cluster = storage.data_disk, storage.identity.cluster
    reads = EmbeddedReads(group.server, disk, assembly.service.sampler)
    closing.callback(reads.close)
    store = failures.store = EmbeddedStore(
        transport,
        assembly.client,
        rng=rng,
        timeout=timeout,
        cluster=cluster,
        reads=reads,
        storage_alarm=storage.alarm,
    )
    closing.push_async_callback(internals_of(store).stop)
    closing.push_async_callback(failures.wait_closed)
    return EmbeddedNode(store, cluster, assembly, transport, failures.has_failed, storage.alarm)


class _StorageFailureHandler:
    """Closes the store when its storage fails.

    Nothing is written or acknowledged after a failed write. Pending operations report an unknown
    outcome, and later ones report that the store is closed. Both name the cause.
    """

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self.host: Host | None = None
        self.store: AsyncStore | None = None
        self._loop = asyncio.get_running_loop()
        self._closing: list[asyncio.Task[None]] = []
        self._data_disk: LevelDB | None = None

    @contextmanager
    def watching(self, databases: node_directory.NodeDatabases) -> Iterator[None]:
        """After a failure or an alarm in this block, make the next `open` verify every row."""
        self._data_disk = databases.data_disk
        try:
            yield
        finally:
            if databases.monitor.alarms or databases.data_disk.has_failed:
                self._distrust_rows()
            self._data_disk = None

    def _distrust_rows(self) -> None:
        if self._data_disk is not None:
            row_check.forget_check(self._data_disk)

    def on_failure(self, failure: BaseException) -> None:
        """Start closing the store. This may be called from any thread."""
        self._loop.call_soon_threadsafe(self._stop, failure)

    def _stop(self, failure: BaseException) -> None:
        cause = self._describe(failure)
        log.critical("the store is closed: %s", cause)
        self._distrust_rows()  # A shared store's node exits without closing the databases.
        if self.host is not None:
            self.host.stop("the storage failed")
        if self.store is not None:
            closed = Closed(f"the store is closed because its storage failed: {cause}")
            self._closing.append(self._loop.create_task(internals_of(self.store).stop(closed)))

    def _describe(self, failure: BaseException) -> str:
        """Return the cause and the remedy. A directory that was only replaced is not damaged."""
        if TAKEN_OVER in str(failure):
            return (
                f"{self._directory} {TAKEN_OVER}. Put the original back, or open the store again "
                "to use the new directory"
            )
        if self._directory is not None and os.strerror(errno.EACCES) in str(failure):
            with suppress(OSError):  # The failure itself is reported below.
                if problem := permissions.first_problem(self._directory):
                    return f"{problem}, and open the store again"
        return _storage_error_message(failure, self._directory)

    def has_failed(self) -> bool:
        return bool(self._closing)

    async def wait_closed(self) -> None:
        """Wait until the shutdown started by `on_failure` has finished."""
        await asyncio.gather(*self._closing)


@contextmanager
def _reporting_damage(directory: Path) -> Iterator[None]:
    """Report all damage found while opening as `DataUnusable`, however late it is detected."""
    try:
        yield
    except StorageFailed as error:
        raise DataUnusable(_storage_error_message(error, directory)) from error


async def _count_shards(
    directory: Path,
    settings: Settings,
    databases: node_directory.NodeDatabases,
    requested: int | None,
) -> int:
    """Return the store's number of shards. Raise `InvalidArgument` if it is not `requested`."""
    log_store, data_disk = databases.log_store, databases.data_disk
    counted = await shard_count.determine(directory, settings, log_store, data_disk)
    check_shards(directory, requested, counted.nshards)
    if not counted.certain:  # there is no other node to confirm it
        shard_count.save(directory, counted.nshards)
    return counted.nshards


class _NoPeer:
    """The outbox of a node that is alone."""

    def send(self, frame: bytes) -> bool:
        return False


def _create_host(storage: _Storage, address: Address, rng: Random) -> Host:
    codec = FrameCodec(storage.identity.cluster, NODE, address)
    return Host(
        node=NODE,
        address=address,
        log_store=storage.log_store,
        data_disk=storage.data_disk,
        sender=FrameSender(lambda _to, _bulk: _NoPeer(), codec),
        codec=codec,
        config=RaftConfig(),
        rng=rng,
        boot=storage.log_store.boot,
        compaction=storage.compaction,
    )


async def _bootstrap_groups(host: Host) -> None:
    """Bootstrap the controller and the store group unless they already exist."""
    known = [record.gid for record in host.records()]
    for gid in (CONTROLLER, GROUP):
        if gid not in known:
            uuid = GroupUuid(secrets.token_bytes(16))
            await host.bootstrap_group(gid, uuid, secrets.randbits(63))


async def _raise_feature_level(server: GroupServer) -> None:
    """Bring the group to the newest feature level before the store is used.

    The store opens even if that fails. The node keeps trying, and a call that needs the level
    reports what blocks it.
    """
    assert server.levels is not None
    with suppress(TimeoutError):
        async with asyncio.timeout(LEVEL_SECONDS):
            while failure := await server.levels.ensure_level(NEWEST_FORMAT):
                log.debug("the store is not at the newest feature level yet: %s", failure)
                await asyncio.sleep(LEVEL_POLL_SECONDS)


async def _join_store_group(assembly: GroupServices, host: Host, address: Address) -> None:
    """Assign every shard to the store group unless that was already done."""
    uuid = next(record.uuid for record in host.records() if record.gid == GROUP)
    group = JoiningGroup(GROUP, uuid, (GroupMember(NODE, address),))
    client = assembly.client
    try:
        view = await client.newest(timeout=BOOTSTRAP_SECONDS)
        if GROUP not in view.config.groups:
            await client.set_auto_grow(True, timeout=BOOTSTRAP_SECONDS)  # in case other nodes join
            await client.join([group], expect=view.config.number, timeout=BOOTSTRAP_SECONDS)
    except ShardCtrlerError as error:
        raise Unavailable(f"the store failed to start: {error}") from error
