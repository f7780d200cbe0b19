"""A process's connection to a shared store, which starts the node whenever none is running."""

import asyncio
import os
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, Self

from labrpc.errors import RpcError, Unreachable
from labrpc.grpc.addresses import unix_port_path
from labrpc.grpc.transport import GrpcTransport
from labrpc.system.sockets import connect_unix
from labrpc.transport import Transport
from raft import file_checks
from shardkv.client.discovery import Connection, check_not_simulated
from shardkv.client.engine.arguments import positive_seconds
from shardkv.client.engine.operations import TIMEOUT_SECONDS_MAX
from shardkv.datadir import LOG_DATABASE, shared_files, store_path
from shardkv.datadir.shared_files import POLL_SECONDS, DirectoryLock, NodeInfo
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.errors import DataUnusable, InvalidArgument, ShardKVError, Unavailable
from shardkv.node.shared.launcher import start_node
from shardkv.settings.sources import SETTINGS_FILE
from shardkv.settings.values import ConfigError
from shardkv.util.lazy_import import fork_safe

START_SECONDS: Final = 300.0
"""How long a node may take to start. It verifies all of its data first."""
SILENT_EXITS_MAX: Final = 10
RETRY_SECONDS: Final = 1.0
"""How long calls report a failed start before the next one is tried."""


class SharedStore:
    """Counts as a client of the store in a directory, from `attach` until `detach`.

    Args:
        may_create: Whether `attach` creates a missing store. A later call never does.
        shards: The number of shards that the store must have, or None for any.
    """

    ADDRESS: Final = "embedded"
    """The address under which an embedded node registers. Every address leads to the socket."""

    def __init__(
        self, directory: Path, *, may_create: bool = False, shards: int | None = None
    ) -> None:
        self.directory = directory
        self._files = directory / shared_files.DIRECTORY
        self._may_create = may_create
        self._shards = shards
        self._membership: DirectoryLock | None = None
        self._failure = ""
        self._retry_at = 0.0

    @classmethod
    def to_open(cls, path: str | os.PathLike[str], shards: int | None) -> Self:
        """Return the store for the arguments of `shardkv.open`, or raise `InvalidArgument`."""
        store_path.check_shard_range(shards)
        directory = store_path.directory_of(path)
        if directory is None:
            raise InvalidArgument("an in-memory store cannot be shared; name a directory")
        return cls(directory, may_create=True, shards=shards)

    async def attach(self, sender: str) -> tuple[bytes, Callable[[], GrpcTransport]]:
        """Wait for a node, and return the store's cluster ID and a factory for transports.

        Raises:
            ShardKVError: The directory has no usable store, or its node cannot start.
        """
        check_not_simulated()
        try:
            (await self._connect()).close()
            info = NodeInfo.read(self.directory)
            store_path.check_shards(self.directory, self._shards, info.shards)
        except BaseException as error:
            self.detach()
            if isinstance(error, OSError):
                raise DataUnusable(f"{self.directory}: cannot be opened: {error}") from error
            raise
        self._may_create = False
        cluster = bytes.fromhex(info.cluster)
        return cluster, partial(GrpcTransport, cluster, sender, open_socket=self._open_socket)

    async def connection(self, sender: str) -> Connection:
        """Like `attach`, in the form that a client needs."""
        cluster, new_transport = await self.attach(sender)
        return Connection(cluster, new_transport(), new_transport)

    def outage(self) -> str:
        """Return why the node could not be started again, or "" unless that has failed."""
        return self._failure

    def detach(self) -> None:
        if self._membership is not None:
            self._membership.close()
            self._membership = None

    async def compact(self, transport: Transport, timeout: float | None) -> int:
        """Implement `Clerk.compact` for a shared store."""
        with fork_safe():
            from shardkv.protocol.compaction import COMPACT, COMPACT_SECONDS, Compacted

        seconds = positive_seconds(COMPACT_SECONDS if timeout is None else timeout)
        deadline = asyncio.get_running_loop().time() + min(seconds, TIMEOUT_SECONDS_MAX)
        while True:
            left = deadline - asyncio.get_running_loop().time()
            try:
                sizes = await call_node(transport, self.ADDRESS, COMPACT, Compacted, seconds=left)
                break
            except RpcError as error:
                if not isinstance(error, Unreachable) or left <= RETRY_SECONDS:
                    raise Unavailable(f"the compaction did not finish: {error}") from error
            await asyncio.sleep(RETRY_SECONDS)  # A new node is starting.
        if sizes.incomplete:
            raise Unavailable(f"freed only {sizes.freed} bytes: {sizes.incomplete}")
        return sizes.freed

    async def _open_socket(self, port: int) -> socket.socket:
        """Return a socket for a transport, or raise `OSError`."""
        if port:
            return connect_unix(self._files / unix_port_path(shared_files.SOCKET, port))
        loop = asyncio.get_running_loop()
        if loop.time() >= self._retry_at:
            try:
                connection = await self._connect()
            except (ShardKVError, OSError) as error:
                self._failure, self._retry_at = str(error), loop.time() + RETRY_SECONDS
            else:
                self._failure = ""
                return connection
        raise OSError(self._failure)

    async def _connect(self) -> socket.socket:
        try:
            async with asyncio.timeout(START_SECONDS):
                return await self._connect_or_start()
        except TimeoutError:
            raise Unavailable(
                f"{self.directory}: the store's node did not start within {START_SECONDS:g} s; "
                f"see {self._files / shared_files.LOG}"
            ) from None

    async def _connect_or_start(self) -> socket.socket:
        silent_exits = 0
        while silent_exits < SILENT_EXITS_MAX:
            if self._try_to_join():
                try:
                    return connect_unix(self._files / shared_files.SOCKET)
                except (FileNotFoundError, ConnectionError, BlockingIOError):
                    lock = DirectoryLock.of_node(self.directory)
                if lock.try_exclusive():
                    if not await self._start(lock):
                        silent_exits += 1
                    continue
                lock.close()  # A node is starting, exiting or busy.
            await asyncio.sleep(POLL_SECONDS)
        raise Unavailable(
            f"{self.directory}: the store's node was killed {silent_exits} times while it "
            "started; check whether the machine has enough memory"
        )

    async def _start(self, lock: DirectoryLock) -> bool:
        try:
            self._check_directory()  # The node creates a store if there is none.
        except BaseException:
            lock.close()
            raise
        return await start_node(self.directory, self._shards, lock)

    def _try_to_join(self) -> bool:
        """Take the clients' lock, unless a node is exiting. Return whether this process has it."""
        if self._membership is None or not self._membership.is_in_place():
            self.detach()
            self._check_directory()
            shared_files.create(self.directory, *self._owner())
            self._membership = DirectoryLock.of_clients(self.directory)
        return self._membership.try_shared()

    def _check_directory(self) -> None:
        if self._may_create:
            store_path.prepare_directory(self.directory)
        elif not file_checks.exists(self.directory / SETTINGS_FILE):
            raise ConfigError(
                f"{self.directory} contains no store; check the path, or create the store with "
                "shardkv.open"
            )

    def _owner(self) -> tuple[int, int]:
        """Return the user and group as which the node must run, so that the owner keeps access."""
        user = os.geteuid()
        try:
            status = (self.directory / LOG_DATABASE).stat()
        except FileNotFoundError:
            if user != 0:
                return user, os.getegid()
            status = self.directory.stat()
        if user not in (0, status.st_uid):
            raise DataUnusable(
                f"{self.directory}: the store belongs to the user with UID {status.st_uid}; run "
                "this program as that user"
            )
        return status.st_uid, status.st_gid
