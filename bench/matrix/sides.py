"""The stores that the matrix compares, and the processes of each: its servers and one worker."""

import contextlib
import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.builds import BenchmarkError, Build
from bench.cluster import Running, cluster, reserved_ports
from bench.matrix.dataset import Size
from bench.matrix.job import Job
from bench.matrix.jobs import RECORD_JOBS, REDIS_JOBS, STORE_JOBS
from bench.measuring import memory_megabytes, precise_cpu_seconds
from bench.peers import postgresql, redis
from bench.peers.processes import running
from bench.stores import HOST, Etcd, run
from bench.worker_process import Worker

FEATURE_LEVEL_SECONDS: Final = 2.0
"""The time in which a new cluster raises its feature level and places its leaders."""


class Servers(NamedTuple):
    """Running servers, and how a worker connects to them."""

    client: str
    """A module and class in `clients/`."""
    arguments: Sequence[object] = ()
    pids: Sequence[int] = ()
    python: Sequence[str] = ()
    """The worker's interpreter, if it is not that of the build."""


type Starter = Callable[[Build, ExitStack, Path], Servers]


class Peer(NamedTuple):
    start: Starter
    version: Callable[[Build], str]
    programs: Callable[[Build], Mapping[str, str]]
    """The programs that it needs, with their Debian packages."""
    jobs: Sequence[Job] = STORE_JOBS


class Store(NamedTuple):
    title: str
    start: Starter
    peer: str


class Side:
    """One column of the matrix."""

    def __init__(self, name: str, worker: Worker, servers: Sequence[int]) -> None:
        self.name = name
        self.worker = worker
        self._pids = [worker.pid, *servers, *worker.call("own_servers")]

    def cpu_seconds(self) -> float:
        """Return the CPU time that the worker, the servers and their commands have used."""
        exited: float = self.worker.call("exited_cpu_seconds")
        return exited + sum(map(precise_cpu_seconds, self._pids))

    def megabytes(self) -> float:
        """Return the anonymous memory of the worker and the servers."""
        return sum(map(memory_megabytes, self._pids))


@contextlib.contextmanager
def started(name: str, start: Starter, build: Build, size: Size) -> Iterator[Side]:
    """Start an empty store and its worker."""
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-matrix-"))
        servers = start(build, stack, Path(directory))
        settings = {
            "client": servers.client,
            "arguments": servers.arguments,
            "size": size,
            "directory": directory,
        }
        worker = Worker(
            "bench.matrix.worker", settings, python=servers.python or build.python_command
        )
        stack.callback(worker.close)
        yield Side(name, worker, servers.pids)
        worker.call("close")


def require_programs(peer: str, build: Build) -> None:
    for program, package in PEERS[peer].programs(build).items():
        if shutil.which(program) is None:
            raise BenchmarkError(
                f"{program} was not found. Install the Debian package {package}, or select "
                f"--stores that are not compared with {peer}"
            )


def _local(client: str, build: Build, stack: ExitStack, directory: Path) -> Servers:
    return Servers(client, [stack.enter_context(reserved_ports())])


def _nodes(groups: int, build: Build, stack: ExitStack) -> Running:
    nodes = stack.enter_context(cluster("--groups", str(groups), program=build.program))
    time.sleep(FEATURE_LEVEL_SECONDS)
    return nodes


def _cluster(groups: int, build: Build, stack: ExitStack, directory: Path) -> Servers:
    nodes = _nodes(groups, build, stack)
    leader_port = int(nodes.endpoints[nodes.leader()].rpartition(":")[2])
    arguments = [",".join(nodes.endpoints), leader_port, stack.enter_context(reserved_ports())]
    return Servers("ours.Cluster", arguments, nodes.pids)


def _gateway(build: Build, stack: ExitStack, directory: Path) -> Servers:
    nodes, port = _nodes(1, build, stack), stack.enter_context(reserved_ports())
    addresses = ["--listen", f"{HOST}:{port}", "--endpoints", ",".join(nodes.endpoints)]
    pids = stack.enter_context(running([[*build.program, "redis", *addresses]], [port], directory))
    return Servers("base.RedisClient", [port], [*nodes.pids, *pids])


def _sqlite(build: Build, stack: ExitStack, directory: Path) -> Servers:
    return Servers("sqlite.Sqlite")


def _etcd(build: Build, stack: ExitStack, directory: Path) -> Servers:
    python = str(build.etcd_python()), "-P"
    members = stack.enter_context(Etcd.started(build))
    arguments = [members.grpc_port(members.leader()), _etcdctl(build)]
    return Servers("etcd.Etcd", arguments, list(members.pids().values()), python)


def _etcdctl(build: Build) -> str:
    """Return the etcdctl beside the etcd binary if there is one, so that their versions match."""
    beside = Path(build.etcd).with_name("etcdctl")
    return str(beside.absolute()) if os.access(beside, os.X_OK) else "etcdctl"


def _postgresql(build: Build, stack: ExitStack, directory: Path) -> Servers:
    address, pids = stack.enter_context(postgresql.started())
    return Servers("postgresql.PostgreSQL", [address], pids)


def _redis(build: Build, stack: ExitStack, directory: Path) -> Servers:
    return Servers("base.RedisClient", [redis.PORT], [stack.enter_context(redis.started())])


def _redis_version(build: Build) -> str:
    return run(["redis-server", "--version"]).partition("v=")[2].split()[0]


PEERS: Final = {
    "etcd": Peer(
        _etcd,
        lambda build: Etcd.version(build.etcd),
        lambda build: {build.etcd: "etcd-server", _etcdctl(build): "etcd-client"},
    ),
    "sqlite3": Peer(_sqlite, lambda _: sqlite3.sqlite_version, lambda _: {"sqlite3": "sqlite3"}),
    "PostgreSQL": Peer(
        _postgresql,
        lambda _: postgresql.version(),
        lambda _: {postgresql.program("initdb"): "postgresql"},
        RECORD_JOBS,
    ),
    "Redis": Peer(_redis, _redis_version, lambda _: {"redis-server": "redis-server"}, REDIS_JOBS),
}
STORES: Final = {
    "cluster": Store("Cluster", partial(_cluster, 1), "etcd"),
    "groups": Store("Four groups", partial(_cluster, 4), "etcd"),
    "embedded": Store("Embedded", partial(_local, "ours.Embedded"), "sqlite3"),
    "shared": Store("Shared", partial(_local, "ours.Shared"), "sqlite3"),
    "records": Store("Cluster", partial(_cluster, 1), "PostgreSQL"),
    "gateway": Store("Redis gateway", _gateway, "Redis"),
}
