"""The surroundings of the commands: the network, the clock, the backup target and the disks."""

import asyncio
import errno
import logging
import os
import secrets
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from contextvars import Context
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Final

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem

from labrpc.errors import HandshakeRejected, Unreachable
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.transport import Address
from raft.disk.memory import MemoryDisk
from shardkv.cli import backup, backup_history, connection, recover, request
from shardkv.client.credentials import Login
from shardkv.cluster.backup import restore
from shardkv.cluster.backup.history import remote, targets
from shardkv.errors import Unavailable
from shardkv.store.async_store import AsyncStore
from tests.drills.cluster import ADDRESSES, Cluster
from tests.drills.model import CRASH, Model, Moment, Violation
from tests.drills.processes import CURRENT, Output, Process
from tests.drills.scenario import Scenario
from tests.support.following import EPOCH
from tests.support.recovery_cluster import NullInvariants

PROTOCOL: Final = "drill"


class World:
    """The state of a drill. Creating it redirects the commands' I/O until `patch` is undone."""

    def __init__(self, scenario: Scenario, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.scenario, self.model = scenario, Model()
        self.now = asyncio.get_running_loop().time
        self.rng = Random(f"world/{scenario.seed}")
        self.lines: list[str] = []
        self.probes: set[str] = set()
        self.processes: list[Process] = []
        self.cluster: Cluster
        self.restored: Cluster  # the result of the last `shardkv restore`
        self.history = "history"  # the directory that the operator considers current
        self.clock_error = self.full_until = self.hung_until = 0.0
        self.credentials = 0
        self._directory, self._names = directory, Counter[str]()
        self._redirect_machine(patch)
        self._redirect_network(patch)
        self._redirect_target(patch)
        self._redirect_restore(patch)

    @property
    def moment(self) -> Moment:
        return Moment(EPOCH + self.clock_error + self.now(), self.now())

    @property
    def place(self) -> str:
        """The history as the commands name it."""
        return f"{PROTOCOL}://{self.history}" if self.scenario.is_remote else self.history

    @property
    def is_target_healthy(self) -> bool:
        return self.now() >= max(self.full_until, self.hung_until)

    def trace(self, line: str) -> None:
        self.lines.append(f"{self.now():7.2f} {line}".replace(f"{self._directory}/", ""))

    def new_name(self, kind: str) -> str:
        self._names[kind] += 1
        return f"{kind}{self._names[kind]}"

    async def run(self, line: str, *, may_fail: bool = False) -> Process:
        """Run an operator's command to its end."""
        self.processes.append(process := Process("operator", line, self.trace))
        status = await asyncio.shield(process.exit)
        if (status and not may_fail) or "bug in shardkv" in process.output:
            raise Violation(CRASH, f"`{line}` failed: {process.output}")
        return process

    def _redirect_machine(self, patch: pytest.MonkeyPatch) -> None:
        patch.chdir(self._directory)
        for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
            patch.delenv(name)
        patch.setenv("XDG_CONFIG_HOME", str(self._directory))  # `restore` keeps a record there.
        patch.setattr(sys, "stdout", Output())
        patch.setattr(sys, "stderr", Output())
        patch.setattr(logging, "lastResort", logging.NullHandler())
        patch.setattr(time, "time", lambda: self.moment.label)
        patch.setattr(os, "fsync", lambda _: None)
        patch.setattr(secrets, "token_bytes", self.rng.randbytes)
        patch.setattr(secrets, "randbits", self.rng.getrandbits)
        for module in (backup_history, connection, recover):
            patch.setattr(module, "SystemRandom", lambda: self.rng)
        patch.setattr(request, "_run_in_new_loop", lambda work: CURRENT.get().wait(work))
        patch.setattr(asyncio, "run", lambda work: CURRENT.get().wait(work))
        patch.setattr(backup, "NICENESS", 0)
        patch.setattr(backup_history, "_scratch_database", lambda *_: nullcontext(MemoryDisk()))
        patch.setattr("simulator.cluster.RaftInvariants", NullInvariants)
        patch.setattr("simulator.node.watch_barrier", lambda *_: None)
        patch.setattr("simulator.node.watch_drive", lambda *_, **__: None)

    def _redirect_network(self, patch: pytest.MonkeyPatch) -> None:
        async def find_cluster(*_: object, **__: object) -> ClusterInfo:
            if not self.cluster.running:
                raise Unavailable("connection refused")
            return ClusterInfo(self.cluster.id)

        patch.setattr(request, "find_cluster_file", lambda: None)
        patch.setattr(request.Request, "addresses", lambda _: tuple(self.cluster.controllers))
        patch.setattr(request.Request, "login", lambda _: Login(allow_cleartext=True))
        patch.setattr(request.Request, "store", lambda *_, **__: _connect(self.cluster))
        patch.setattr(connection, "find_cluster", find_cluster)
        patch.setattr(connection, "GrpcTransport", lambda *_, **__: _Transport(self))

    def _redirect_target(self, patch: pytest.MonkeyPatch) -> None:
        commit, locks = targets._LocalFile.commit, {}

        def commit_file(file: targets._LocalFile) -> None:
            self.check_space()
            commit(file)
            CURRENT.get().on_file(file._path)

        def number_lock(identity: bytes) -> SimpleNamespace:
            """Keep a lock file's inode and change time, which no seed controls, out of names."""
            return SimpleNamespace(
                digest=lambda: locks.setdefault(identity, len(locks)).to_bytes(2)
            )

        patch.setattr(targets, "hashlib", SimpleNamespace(sha256=number_lock))
        patch.setattr(targets._LocalFile, "commit", commit_file)
        patch.setattr(_Bucket, "world", self)
        patch.setitem(remote.PACKAGES, PROTOCOL, "")
        fsspec.register_implementation(PROTOCOL, _Bucket)

    def check_space(self) -> None:
        if self.now() < self.full_until:
            self.probes.add("a write finds the target full")
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _redirect_restore(self, patch: pytest.MonkeyPatch) -> None:
        """Make `shardkv restore` write to simulated disks, for the old nodes' addresses."""
        new_cluster_file = restore.new_cluster_file

        async def create_cluster(file) -> None:
            groups = {
                gid: list(names) for gid, names in ({0: file.controller} | file.groups).items()
            }
            # The nodes outlive the command, so they must not belong to its process.
            self.restored = Context().run(Cluster, bytes.fromhex(file.cluster), groups)

        def plan(*arguments):
            file = new_cluster_file(*arguments)
            CURRENT.get().wait(create_cluster(file))
            nodes = {
                name: replace(entry, client=ADDRESSES[name], peer=ADDRESSES[name])
                for name, entry in file.nodes.items()
            }
            return replace(file, nodes=nodes)

        async def open_databases(directory: Path, *_: object, **__: object) -> SimpleNamespace:
            stack, node = AsyncExitStack(), self.restored.nodes[directory.name]
            log_store, data_disk = await stack.enter_async_context(node.open_databases())
            return SimpleNamespace(log_store=log_store, data_disk=data_disk, close=stack.aclose)

        patch.setattr(restore, "new_cluster_file", plan)
        patch.setattr(restore, "ensure_node_directory", lambda directory, *_: directory.mkdir())
        patch.setattr(restore.node_directory, "open_databases", open_databases)


@asynccontextmanager
async def _connect(cluster: Cluster) -> AsyncIterator[AsyncStore]:
    clerk, controller = cluster.client()
    try:
        yield clerk
    finally:
        await clerk.close()
        await controller.close()


class _Transport:
    """A command's connection. As in the gRPC handshake, another cluster's nodes reject it."""

    def __init__(self, world: World) -> None:
        self._world, self._cluster, self._process = world, world.cluster, CURRENT.get()
        self._inner = world.cluster.network.transport(Address(world.new_name("command")))

    def __getattr__(self, name: str):
        return getattr(self._inner, name)

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        own, present = self._cluster, self._world.cluster
        if self._process.is_killed:
            raise Unreachable("the process has ended")
        if present is not own and to in present.running:
            await asyncio.sleep(0.001)
            self._world.probes.add("another cluster rejects a follower")
            raise HandshakeRejected(
                f"cluster id mismatch: 'backup' belongs to cluster {own.id.hex()}, "
                f"{to!r} to cluster {present.id.hex()}",
            )
        self._process.on_call(own.id, method)
        return await self._inner.call(to, method, body, timeout=timeout)


class _Bucket(LocalFileSystem):
    """A directory behind a URL. Like s3fs, it reads its credentials only when it is created."""

    world: World | None = None

    def __init__(self, **options: object) -> None:
        super().__init__(**options, auto_mkdir=True)
        self._credentials = self.world.credentials

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return super()._strip_protocol(os.fspath(path).removeprefix(f"{PROTOCOL}://"))

    def _authenticate(self) -> None:
        if self._credentials != self.world.credentials:
            self.world.probes.add("the target rejects old credentials")
            raise PermissionError("the access key does not exist")

    def ls(self, path, **options):
        self._authenticate()
        return sorted(super().ls(path, **options), key=str)

    def _open(self, *arguments, **options):
        self._authenticate()
        return super()._open(*arguments, **options)

    def rm_file(self, path) -> None:
        """As in an object store, a directory exists only while it has files."""
        super().rm_file(path)
        if not any((directory := Path(self._strip_protocol(path)).parent).iterdir()):
            directory.rmdir()

    def pipe_file(self, path, value, **options) -> None:
        self.world.check_space()
        super().pipe_file(path, value, **options)
        CURRENT.get().on_file(Path(path))
