"""The embedded store: a whole node inside the calling process, on a directory or in memory.

It is one node with the controller and one group, each with one voter, behind the same servers and
the same clerk as in a cluster. So what is promised of a cluster holds here too: every write is
synced and done once, every read sees what was acknowledged. The store is created in steps, and each
step is done only if it was not done before. So a creation that was cut short is finished when the
store is opened next.
"""

import asyncio
import logging
import os
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from os import PathLike
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import raft.errors
from labrpc.inproc import InprocTransport
from labrpc.transport import Address
from raft.core.config import RaftConfig
from raft.disk.log_store import LogStore
from raft.disk.memory import MemoryDisk, MemorySlot
from raft.disk.records import START_AGAIN, NodeIdentity
from raft.errors import DataInUse, StorageFailed
from raft.host.frames import FrameCodec
from raft.host.host import CompactionConfig, Host
from raft.host.sender import FrameSender
from raft.ports import Disk
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.commands import JoiningGroup
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import CONTROLLER, GroupMember, NodeAddresses
from shardkv.client.clerk import TIMEOUT_SECONDS, Clerk
from shardkv.datadir import node_directory, shard_count
from shardkv.datadir.disk_space import disk_usage
from shardkv.datadir.reopen_reserve import ReopenReserve
from shardkv.errors import DataUnusable, InvalidArgument, StoreInUse, Unavailable
from shardkv.limits import SHARDS_DEFAULT, SHARDS_MAX
from shardkv.node.assembly import GroupServices
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.server.group import GroupServer
from shardkv.server.node_services import NodeServices, always
from shardkv.settings import sources, table
from shardkv.settings.sources import Settings
from shardkv.util.closing import run_shielded

log = logging.getLogger("shardkv.embedded")

NODE: Final = NodeId("embedded")
"""The node's name. The directory of a cluster's node has another name in it, and is refused."""
MEMORY: Final = ":memory:"
"""The path that selects an in-memory store, as in SQLite."""
MEMORY_COMPACTION: Final = CompactionConfig(log_bytes_max=1024 * 1024, keep_entries=0)
"""An in-memory store keeps its Raft log short: flushes are free, and there are no followers."""
GROUP: Final = GroupId(1)
BIRTH_SECONDS: Final = 30.0
END_SECONDS: Final = 1.0
"""How long opening may take to end keys whose time was over while the store was closed. The others
end soon after."""
LEVEL_POLL_SECONDS: Final = 0.002
PUT_BACK: Final = (
    "The store is unusable: restore its whole directory from a copy, or open a new store."
)


@asynccontextmanager
async def open_store(
    path: str | PathLike[str] | None,
    *,
    shards: int | None = None,
    timeout: float = TIMEOUT_SECONDS,
) -> AsyncIterator[Clerk]:
    """Open the store in a directory, which is made if it is missing or empty.

    Args:
        path: The store's directory, or None for a new store in memory.
        shards: How many shards a new store has (64 if not given). For an existing store it must be
            the number that it was made with.
        timeout: Seconds that an operation may take if its caller names none.

    Raises:
        StoreInUse: it is open already, in this process or another one.
        DataUnusable: something else is there, or the data is damaged; nothing was changed.
        InvalidArgument: the number of shards is out of range, or not the store's.

    While the disk has no more room than opening the store again takes, writes raise `DiskFull`;
    reads and deletes go on. A disk that fails closes the store: the outcome of what was under way
    is unknown then, and everything that is asked later raises `Closed`. The log says why.
    """
    if shards is not None and not (type(shards) is int and 1 <= shards <= SHARDS_MAX):
        raise InvalidArgument(f"shards must be between 1 and {SHARDS_MAX}, not {shards!r:.40}")
    try:
        opening = (
            _in_memory(shards, timeout) if path is None else _locked(Path(path), shards, timeout)
        )
        async with opening as clerk:
            yield clerk
    except (raft.errors.DataUnusable, table.ConfigError) as error:
        raise DataUnusable(_advice(error)) from error


def directory_of(path: str | PathLike[str]) -> Path | None:
    """Return the absolute directory that a path names, or None if it asks for an in-memory store.

    Before 0.4.0, `:memory:` was an ordinary directory name. A non-empty directory of that name
    therefore takes precedence, so that its owner never gets an empty store in its place.
    """
    if os.fspath(path) != MEMORY:
        return Path(path).absolute()  # the process may change its directory while the store is open
    if not os.path.isdir(MEMORY):  # noqa: PTH112 - Path.is_dir raises in an unreadable directory
        return None
    if os.access(MEMORY, os.R_OK) and not any(Path(MEMORY).iterdir()):
        return None
    directory = Path(MEMORY).absolute()
    log.warning(
        "opening the existing directory %s, so this store is on disk and not in memory. Move or "
        "delete the directory to get an in-memory store, or open './%s' to keep using it",
        directory,
        MEMORY,
    )
    return directory


@asynccontextmanager
async def _in_memory(shards: int | None, timeout: float) -> AsyncIterator[Clerk]:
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
        yield await _start(storage, timeout, _StorageFailureHandler(), closing)
    finally:
        await run_shielded(closing.aclose())


def _advice(error: BaseException) -> str:
    """What an error of the storage says. For a node of a cluster it ends with how the others
    replace it; here there are no others."""
    text = str(error).replace(START_AGAIN, PUT_BACK)
    return text.replace(node_directory.NEW_NODE, "open a new store")


@asynccontextmanager
async def _locked(directory: Path, shards: int | None, timeout: float) -> AsyncIterator[Clerk]:
    if not node_directory.exists(directory):
        await asyncio.get_running_loop().run_in_executor(None, _create, directory, shards)
    try:
        lock = node_directory.NodeLock(directory)
    except DataInUse as error:
        raise StoreInUse(os.fspath(directory)) from error
    try:
        async with _opened(directory, shards, timeout) as clerk:
            yield clerk
    finally:
        lock.release()


def _create(directory: Path, shards: int | None) -> None:
    """To be called in a thread of its own: it runs a loop, and waits for the disk."""
    settings = {"node": str(NODE), "shards": shards if shards is not None else SHARDS_DEFAULT}
    try:
        node_directory.create(directory, cluster=secrets.token_bytes(16), settings=settings)
    except raft.errors.DataUnusable:
        if not node_directory.exists(directory):
            raise
        # Somebody else was quicker, and may have it open: the lock will tell.
    except OSError as error:
        raise DataUnusable(f"{directory}: cannot create a store: {error}") from error


@asynccontextmanager
async def _opened(directory: Path, shards: int | None, timeout: float) -> AsyncIterator[Clerk]:
    identity = node_directory.identity(directory)
    if identity.node != NODE:
        raise DataUnusable(
            f"{directory}: belongs to node {identity.node} of a cluster; start it with "
            "`shardkv node`, or open another directory"
        )
    settings = sources.load(file=directory / node_directory.SETTINGS_FILE)
    _check_shards(directory, shards, shard_count.remembered(directory))
    end = _StorageFailureHandler()
    closing = AsyncExitStack()  # in the opposite order
    try:
        with _damage_told():
            databases = await node_directory.open_databases(
                directory,
                identity,
                compression=settings.config.compression,
                bloom_filter_bits=settings.config.bloom_filter_bits,
                on_failure=end.begin,
            )
            closing.push_async_callback(databases.close)
            nshards = await _count_shards(directory, settings, databases, shards)
            clock = asyncio.get_running_loop().time
            roomy = ReopenReserve(directory, lambda: disk_usage(directory), clock)
            storage = _Storage(identity, databases.log_store, databases.data_disk, nshards, roomy)
            clerk = await _start(storage, timeout, end, closing)
        yield clerk
    finally:
        await run_shielded(closing.aclose())  # half closed, it could not be opened again


class _Storage(NamedTuple):
    """The open storage that a store runs on, in a directory or in memory."""

    identity: NodeIdentity
    log_store: LogStore
    data_disk: Disk
    nshards: int
    roomy: Callable[[], bool] = always
    """Returns whether there is enough free space for writes."""
    compaction: CompactionConfig = CompactionConfig()


async def _start(
    storage: _Storage, timeout: float, end: "_StorageFailureHandler", closing: AsyncExitStack
) -> Clerk:
    """Start the node and return its client. `closing` receives the callbacks that stop them."""
    identity, nshards = storage.identity, storage.nshards
    transport, rng = InprocTransport(Address(str(NODE))), Random(secrets.randbits(128))
    host = end.host = _host(storage, transport, rng)
    closing.callback(host.stop, "the store was closed")
    closing.push_async_callback(transport.close)
    await _found_groups(host)
    assembly = _assembly(storage.roomy, host, transport, nshards, rng)
    closing.push_async_callback(assembly.close)
    await assembly.open()
    await _join(assembly, host, transport.address)
    group = assembly.groups[GROUP]
    await _raise_level(group.server)
    closing.push_async_callback(group.server.keeper.say)
    closing.push_async_callback(group.sessions.say)
    await group.server.keeper.end_all(END_SECONDS)
    await group.sessions.forget_all()
    clerk = end.clerk = Clerk(
        transport, assembly.client, rng=rng, timeout=timeout, cluster=identity.cluster
    )
    closing.push_async_callback(clerk.close)
    closing.push_async_callback(end.over)
    return clerk


class _StorageFailureHandler:
    """What happens when the storage fails. Nothing is written after a failed write, and nobody is
    told that it was: who waits hears that the outcome is unknown, and all who come later that the
    store is closed."""

    def __init__(self) -> None:
        self.host: Host | None = None
        self.clerk: Clerk | None = None
        self._loop = asyncio.get_running_loop()
        self._closing: list[asyncio.Task[None]] = []

    def begin(self, failure: BaseException) -> None:
        """By whatever thread has met the failure."""
        self._loop.call_soon_threadsafe(self._stop, failure)

    def _stop(self, failure: BaseException) -> None:
        log.critical("the store is closed: %s", _advice(failure))
        if self.host is not None:
            self.host.stop("the storage failed")
        if self.clerk is not None:
            self._closing.append(self._loop.create_task(self.clerk.close()))

    async def over(self) -> None:
        """Return when all that has begun is done."""
        await asyncio.gather(*self._closing)


@contextmanager
def _damage_told() -> Iterator[None]:
    """Whoever opens a store hears alike of all damage, however late it is found."""
    try:
        yield
    except StorageFailed as error:
        raise DataUnusable(_advice(error)) from error


async def _count_shards(
    directory: Path, settings: Settings, databases: node_directory.NodeDatabases, wished: int | None
) -> int:
    """How many shards the store was made with. Raises InvalidArgument."""
    log_store, data_disk = databases.log_store, databases.data_disk
    counted = await shard_count.count(directory, settings, log_store, data_disk)
    _check_shards(directory, wished, counted.nshards)
    if not counted.certain:  # there is nobody else who could know better
        shard_count.remember(directory, counted.nshards)
    return counted.nshards


def _host(storage: _Storage, transport: InprocTransport, rng: Random) -> Host:
    codec = FrameCodec(storage.identity.cluster, NODE, transport.address)
    host = Host(
        node=NODE,
        address=transport.address,
        log_store=storage.log_store,
        data_disk=storage.data_disk,
        courier=FrameSender(lambda to, bulk: transport.channel(Address(to), bulk=bulk), codec),
        codec=codec,
        config=RaftConfig(),
        rng=rng,
        boot=storage.log_store.boot,
        compaction=storage.compaction,
    )
    transport.listen(host.receive)
    return host


async def _found_groups(host: Host) -> None:
    """Those that are not there yet."""
    known = [record.gid for record in host.records()]
    for gid in (CONTROLLER, GROUP):
        if gid not in known:
            uuid = GroupUuid(secrets.token_bytes(16))
            await host.found_group(gid, uuid, secrets.randbits(63))


def _assembly(
    roomy: Callable[[], bool], host: Host, transport: InprocTransport, nshards: int, rng: Random
) -> GroupServices:
    address = transport.address
    return GroupServices(
        host,
        transport,
        addresses=NodeAddresses(client=address, peer=address),
        nshards=nshards,
        endpoints=[address],
        rng=rng,
        services=NodeServices(
            roomy=roomy,
            wall=lambda: time.time_ns() // 1_000_000,
        ),
    )


def _check_shards(directory: Path, wished: int | None, nshards: int | None) -> None:
    if None not in (wished, nshards) and wished != nshards:
        raise InvalidArgument(f"{directory} was created with {nshards} shards, not {wished}")


async def _raise_level(server: GroupServer) -> None:
    """Bring the group to the newest feature level before the store is used.

    The store also opens if that fails. The node keeps trying, and a call that needs the level
    reports what holds it back.
    """
    assert server.levels is not None
    loop = asyncio.get_running_loop()
    deadline = loop.time() + END_SECONDS
    while (trouble := await server.levels.reach(NEWEST_FORMAT)) and loop.time() < deadline:
        log.debug("the store is not at the newest feature level yet: %s", trouble)
        await asyncio.sleep(LEVEL_POLL_SECONDS)


async def _join(assembly: GroupServices, host: Host, address: Address) -> None:
    """Let the one group own every shard, if it does not yet."""
    uuid = next(record.uuid for record in host.records() if record.gid == GROUP)
    group = JoiningGroup(GROUP, uuid, (GroupMember(NODE, address),))
    try:
        view = await assembly.client.newest(timeout=BIRTH_SECONDS)
        if GROUP not in view.config.groups:
            await assembly.client.let_grow(True, timeout=BIRTH_SECONDS)  # should others ever join
            await assembly.client.join([group], expect=view.config.number, timeout=BIRTH_SECONDS)
    except ShardCtrlerError as error:
        raise Unavailable(f"the store failed to start: {error}") from error
