"""A process's connection to a shared store, which starts the node whenever none is running."""

import asyncio
import errno
import os
import shlex
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final, Self

from labrpc.errors import RpcError, Unreachable
from labrpc.grpc.addresses import unix_port_path
from labrpc.grpc.transport import GrpcTransport
from labrpc.system.processes import is_paused, may_be_running
from labrpc.system.sockets import connect_unix
from labrpc.transport import Transport
from raft import file_checks
from shardkv.client.discovery import Connection, check_not_simulated
from shardkv.client.engine.arguments import positive_seconds
from shardkv.client.engine.operations import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX
from shardkv.datadir import LOG_DATABASE, permissions, shared_files, store_path
from shardkv.datadir.shared_files import POLL_SECONDS, DirectoryLock, NodeInfo
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.embedded.shared.launcher import start_node
from shardkv.embedded.shared.row_client import RowClient
from shardkv.errors import DataUnusable, InvalidArgument, ShardKVError, Unavailable
from shardkv.settings import SETTINGS_FILE
from shardkv.settings.values import ConfigError
from shardkv.util.lazy_import import fork_safe

START_SECONDS: Final = 300.0
"""How long a node may take to start. It may have to verify all of its data first."""
EXIT_SECONDS: Final = 1.0
"""How long even a caller with a shorter timeout waits for a node that may be exiting."""
INFO_POLL_SECONDS: Final = 0.05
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
        self.directory = store_path.resolve(directory)
        self.rows = RowClient()
        self._cluster = ""  # in hexadecimal, once attached
        self._awaits_info = False
        self._may_create = may_create
        self._shards = shards
        self._membership: DirectoryLock | None = None
        self._failure = ""
        self._retry_at = 0.0

    @property
    def _files(self) -> Path:
        return self.directory / shared_files.DIRECTORY

    @classmethod
    def to_open(cls, path: str | os.PathLike[str], shards: int | None) -> Self:
        """Return the store for the arguments of `shardkv.open`, or raise `InvalidArgument`."""
        store_path.check_shard_range(shards)
        directory = store_path.directory_of(path)
        if directory is None:
            raise InvalidArgument("an in-memory store cannot be shared; name a directory")
        return cls(directory, may_create=True, shards=shards)

    async def attach(
        self, sender: str, timeout: float = TIMEOUT_SECONDS
    ) -> tuple[bytes, Callable[[], GrpcTransport]]:
        """Wait for a node, and return the store's cluster ID and a factory for transports.

        Args:
            timeout: How long to wait for a running node that cannot be reached. A node that is
                starting gets `START_SECONDS`, because a large store takes long to verify.

        Raises:
            ShardKVError: The directory has no usable store, or its node cannot start.
        """
        check_not_simulated()
        # A lazy client may have been created before a symbolic link in its path.
        self.directory = store_path.resolve(self.directory)
        try:
            async with self._time_limit(timeout):
                info = await self._wait_for_info()
            store_path.check_shards(self.directory, self._shards, info.shards)
            self._cluster = info.cluster
            self._read_shared_memory()
            await self.rows.fetch_table()
        except BaseException as error:
            self.detach()
            if isinstance(error, OSError):
                raise DataUnusable(self._describe_error(error)) from error
            raise
        self._may_create = False
        cluster = bytes.fromhex(info.cluster)
        return cluster, partial(GrpcTransport, cluster, sender, open_socket=self._open_socket)

    async def connection(self, sender: str, timeout: float = TIMEOUT_SECONDS) -> Connection:
        """Like `attach`, in the form that a client needs."""
        cluster, new_transport = await self.attach(sender, timeout)
        return Connection(cluster, new_transport(), new_transport)

    def outage(self) -> str:
        """Return why calls time out, or "" if no cause is known."""
        return self._failure or self._describe_pause() or self.storage_alarm()

    def storage_alarm(self) -> str:
        """Return the damage for which the node rejects writes, or "" if there is none."""
        try:
            return (self._files / shared_files.ALARM).read_text("utf-8", errors="replace")
        except PermissionError as error:
            return self._describe_error(error)
        except OSError:  # No node has published the file yet.
            return ""

    def detach(self) -> None:
        self.rows.stop()  # Only a client may read the table (`shared_files.wait_for_lease`).
        if self._membership is not None:
            self._membership.close()
            self._membership = None

    async def compact(self, transport: Transport, timeout: float | None) -> int:
        """Implement `AsyncStore.compact` for a shared store."""
        with fork_safe():
            from shardkv.protocol.admin import COMPACT, COMPACT_SECONDS, Compacted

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
                self._failure = self._describe_error(error)
                self._retry_at = loop.time() + RETRY_SECONDS
            else:
                self._failure = ""
                return connection
        raise OSError(self._failure)

    async def _connect(self) -> socket.socket:
        async with self._time_limit(EXIT_SECONDS):
            connection = await self._connect_or_start()
        info = self._read_info()
        if info is not None and self._cluster not in ("", info.cluster):
            connection.close()
            raise DataUnusable(
                f"{self.directory}: was replaced by another store while it was in use. Put the "
                "original back, or open the store again to use the new one"
            )
        self._read_shared_memory()  # If the clients' lock was deleted, joining has stopped that.
        return connection

    def _read_shared_memory(self) -> None:
        self.rows.start(self._files / shared_files.ROWS_SOCKET, bytes.fromhex(self._cluster))

    async def _wait_for_info(self) -> NodeInfo:
        """Return the running node's description. If that is lost, wait for the next node."""
        while True:
            (await self._connect_or_start()).close()
            if (info := self._read_info()) is not None:
                return info
            self._awaits_info = True
            try:
                await asyncio.sleep(INFO_POLL_SECONDS)
            finally:
                self._awaits_info = False

    def _read_info(self) -> NodeInfo | None:
        try:
            return NodeInfo.read(self.directory)
        except FileNotFoundError, ValueError:
            return None

    @asynccontextmanager
    async def _time_limit(self, timeout: float) -> AsyncIterator[None]:
        """Raise `Unavailable` after `timeout`, or after `START_SECONDS` if a node is starting."""
        loop = asyncio.get_running_loop()
        obstacle = ""
        timer: asyncio.TimerHandle

        def check(earlier_pid: int | None) -> None:
            nonlocal obstacle, timer
            pid = self._node_pid()
            if self._awaits_info:
                obstacle = self._describe_lost_info()
            elif pid is not None and pid == earlier_pid:  # A new one may be opening its socket.
                obstacle = self._describe_pause() or self._describe_lost_socket(pid)
            if not obstacle:
                timer = loop.call_later(EXIT_SECONDS, check, pid)
            elif not limit.expired():
                limit.reschedule(loop.time())

        timer = loop.call_later(max(timeout, EXIT_SECONDS), check, self._node_pid())
        try:
            async with asyncio.timeout(START_SECONDS) as limit:
                yield
        except TimeoutError:
            raise Unavailable(
                obstacle
                or f"{self.directory}: the store's node did not start within {START_SECONDS:g} s; "
                f"see {self._files / shared_files.LOG}"
            ) from None
        finally:
            timer.cancel()

    def _describe_lost_info(self) -> str:
        return (
            f"{self._files / shared_files.INFO}: is missing or damaged. Stop the store's node, "
            f"whose PID is in {self.directory / 'LOCK'}; the next call starts another"
        )

    def _describe_lost_socket(self, pid: int) -> str:
        return (
            f"{self.directory}: the store's node (process {pid}) accepts no connections on "
            f"{self._files / shared_files.SOCKET}. Stop it with `kill {pid}`; the next call "
            "starts another"
        )

    def _describe_pause(self) -> str:
        pid = self._node_pid()
        if pid is None or not is_paused(pid):
            return ""
        return (
            f"{self.directory}: the store's node (process {pid}) is paused. Resume it with "
            f"`kill -CONT {pid}`"
        )

    def _node_pid(self) -> int | None:
        """Return the PID of the node if it has finished starting and still runs."""
        try:
            info = self._read_info()
        except OSError:  # Connecting reports that.
            return None
        # The PID may have been reused, or belong to another container.
        return info.pid if info is not None and may_be_running(info.pid, self.directory) else None

    def _describe_error(self, error: Exception) -> str:
        """Return the message, with a remedy, for a failed operation on the store's files."""
        if not isinstance(error, OSError):
            return str(error)
        if isinstance(error, PermissionError) or error.errno == errno.EROFS:
            return self._describe_denial() or f"{self.directory}: cannot be opened: {error}"
        message = f"{self.directory}: cannot be opened: {error}"
        if error.filename in (shared_files.DIRECTORY, shared_files.CLIENTS):
            command = f"rm -r {shlex.quote(str(self._files))}"
            message += f". Check the free space, or run `{command}`, which deletes no data"
        return message

    def _describe_denial(self) -> str:
        """Describe a file that a client or a new node needs but cannot use, or return ""."""
        everything = os.R_OK | os.W_OK | os.X_OK
        is_prepared = os.access(self._files, os.F_OK, effective_ids=True)
        needed = {
            self.directory: os.R_OK | os.X_OK if is_prepared else everything,
            self._files: everything,
            self._files / shared_files.CLIENTS: os.R_OK,
            self._files / shared_files.SOCKET: os.W_OK,
            self._files / shared_files.INFO: os.R_OK,
            self._files / shared_files.ALARM: os.R_OK,
            self._files / shared_files.LOG: os.W_OK,
        }
        for path, mode in needed.items():
            if permissions.is_denied(path, mode):
                return permissions.describe_denial(self.directory, path)
        return ""

    async def _connect_or_start(self) -> socket.socket:
        silent_exits = 0
        while silent_exits < SILENT_EXITS_MAX:
            if self._try_to_join():
                try:
                    return connect_unix(self._files / shared_files.SOCKET)
                except FileNotFoundError, ConnectionError, BlockingIOError:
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
            for path in (self._files, self._files / shared_files.LOG):
                if permissions.is_denied(path, os.W_OK):
                    raise DataUnusable(permissions.describe_denial(self.directory, path))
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
                f"shardkv.open. If the store or its {SETTINGS_FILE} was moved, put it back"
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
                f"this program as that user, or {permissions.chown_advice(self.directory, user)}"
            )
        return status.st_uid, status.st_gid
