"""A cluster of real node processes for the tests of an application.

The `shardkv_cluster` pytest fixture provides a `LocalCluster`. The class does not depend on pytest,
so it also works with `unittest` and in fixtures with a wider scope.
"""

# ruff: noqa: E402 - the other imports would fail on Windows with a misleading error
from labrpc.system.support import refuse_import_on_windows

refuse_import_on_windows("a local cluster", __name__)

import asyncio
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import SystemRandom
from typing import Final, Self

from labrpc.clock import new_event_loop
from labrpc.grpc.transport import GrpcTransport
from shardctrler.client import ControllerClient
from shardkv import sync
from shardkv.client.engine.arguments import encode_key
from shardkv.client.engine.operations import TIMEOUT_SECONDS
from shardkv.cluster.admin.cluster_init import ClusterOptions, group_specs, prepare_cluster
from shardkv.cluster.admin.configuration import endpoints_of, join_initial_groups, wait_for_groups
from shardkv.cluster.admin.operator import Operator
from shardkv.common.routing import SlotRouting
from shardkv.datadir.cluster_file import ClusterFile
from shardkv.errors import Closed, InvalidArgument, Unavailable
from shardkv.protocol.admin import leader_of
from shardkv.settings.env import PREFIX, environment, variable

__all__ = ["LocalCluster"]

WAIT_SECONDS: Final = 60.0
"""The timeout for starting nodes and for finding a leader. It allows for a busy CI machine."""
POLL_SECONDS: Final = 0.05
PORT_BLOCK: Final = 100
BASE_PORTS: Final = range(10_000, 32_000, PORT_BLOCK)
"""Below the ephemeral range, so that no outgoing connection takes the port of a killed node."""
NODES_MAX: Final = 9
"""The number of nodes whose ports fit in one block."""


open_endpoints: Final[set[str]] = set()
"""The client addresses of this process's open clusters, which the pytest fixtures allow."""


class LocalCluster:
    """A new cluster of node processes on this machine, without TLS or authentication.

    The constructor returns when the cluster is ready, which takes a few seconds. Use the cluster as
    a context manager, or call `close`. The nodes also exit if this process is killed. All methods
    block, and may also be called from a coroutine.

    Args:
        directory: An empty directory for the nodes' data and logs, which is kept afterward.
            Defaults to a temporary directory, which `close` removes.
        nodes: The number of nodes, from 1 to 9. They are named `n1`, `n2` and so on.
        groups: The number of replica groups.

    Raises:
        InvalidArgument: `nodes` or `groups` is out of range, or `directory` is not empty.
        Unavailable: A node failed to start. The message includes its error output.
    """

    def __init__(
        self, directory: str | os.PathLike[str] | None = None, *, nodes: int = 3, groups: int = 1
    ) -> None:
        if not 1 <= nodes <= NODES_MAX:
            raise InvalidArgument(f"nodes must be between 1 and {NODES_MAX}, got {nodes}")
        if groups < 1:
            raise InvalidArgument(f"groups must be at least 1, got {groups}")
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._is_closed = False
        with ExitStack() as cleanup:
            if directory is None:
                directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="shardkv-"))
            self._directory = Path(directory).absolute()
            self._directory.mkdir(parents=True, exist_ok=True)
            if any(self._directory.iterdir()):
                raise InvalidArgument(f"{self._directory} is not empty; pass a new directory")
            # The nodes inherit the read end of this pipe, and stop when the write end closes.
            self._lifeline, write_end = os.pipe()
            cleanup.callback(os.close, self._lifeline)
            cleanup.callback(os.close, write_end)
            base_port = _reserve_ports(cleanup)
            self._file: ClusterFile = prepare_cluster(
                ClusterOptions(
                    data=self._directory, nodes=nodes, groups=groups, base_port=base_port
                )
            )
            open_endpoints.update(self._file.endpoints)
            cleanup.callback(open_endpoints.difference_update, self._file.endpoints)
            cleanup.callback(self._kill_all)
            for node in self._file.nodes:
                self._start(node)
            self._run(self._bootstrap)
            self._cleanup = cleanup.pop_all()

    @property
    def endpoints(self) -> str:
        """The client addresses of all nodes, separated by commas, for `connect`."""
        return ",".join(self._file.endpoints)

    @property
    def nodes(self) -> list[str]:
        """The names of all nodes, including those that were killed."""
        return list(self._file.nodes)

    @property
    def directory(self) -> Path:
        """The directory with one subdirectory per node. A node logs to its `node.log`."""
        return self._directory

    def connect(self, *, timeout: float = TIMEOUT_SECONDS) -> sync.Store:
        """Return a new blocking client, which is closed together with the cluster."""
        self._check_open()
        return self._cleanup.enter_context(sync.connected(self.endpoints, timeout=timeout))

    def leader(self, key: bytes | str | None = None) -> str:
        """Wait until a replica group has a leader, and return the name of that node.

        Args:
            key: Selects the group that owns this key. Defaults to the first group.

        Raises:
            Unavailable: The group has no leader, for example because a majority was killed.
        """
        self._check_open()
        shard = None if key is None else SlotRouting(self._file.shards)(encode_key(key))

        async def find(operator: Operator, controller: ControllerClient, deadline: float) -> str:
            gid = min(self._file.groups)
            if shard is not None:
                gid = (await controller.newest(timeout=WAIT_SECONDS)).config.owner(shard)
            while (found := leader_of(gid, await operator.observe())) is None:
                if asyncio.get_running_loop().time() > deadline:
                    raise Unavailable(f"group {gid} has no leader; restart the killed nodes")
                await asyncio.sleep(POLL_SECONDS)
            return found[0]

        return self._run(find)

    def kill_leader(self, key: bytes | str | None = None) -> str:
        """Kill the node that `leader(key)` returns, and return its name."""
        node = self.leader(key)
        self.kill(node)
        return node

    def kill(self, node: str) -> None:
        """Kill a running node with SIGKILL and wait until it has exited. Its data is kept."""
        self._check_node(node)
        if node not in self._processes:
            raise InvalidArgument(f"{node} was already killed; call restart({node!r}) first")
        with self._processes.pop(node) as process:
            process.kill()

    def restart(self, node: str) -> None:
        """Start a killed node again, and wait until it accepts requests."""
        self._check_node(node)
        if node in self._processes:
            raise InvalidArgument(f"{node} is still running; call kill({node!r}) first")
        self._start(node)
        self._run(lambda operator, _, deadline: self._wait_until_running(operator, deadline))

    def close(self) -> None:
        """Close the clients that `connect` returned, and kill all nodes."""
        self._is_closed = True
        self._cleanup.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<LocalCluster at {self.endpoints} in {self._directory}>"

    def _check_open(self) -> None:
        if self._is_closed:
            raise Closed("the cluster is closed")

    def _check_node(self, node: str) -> None:
        self._check_open()
        if node not in self._file.nodes:
            raise InvalidArgument(f"unknown node {node!r}; the nodes are {', '.join(self.nodes)}")

    def _stderr_file(self, node: str) -> Path:
        return self._directory / f"{node}.stderr"

    def _start(self, node: str) -> None:
        env = {name: value for name, value in environment().items() if not name.startswith(PREFIX)}
        env[variable("ballast_bytes")] = "0"  # A test cluster needs no emergency disk space.
        env[variable("free_percent_min")] = "0"  # Nor must it depend on how full the disk is.
        command = [sys.executable, "-P", "-m", "shardkv", "node"]
        command += ["--data", self._file.nodes[node].data, "--lifeline", str(self._lifeline)]
        with self._stderr_file(node).open("wb") as stderr:
            self._processes[node] = subprocess.Popen(  # noqa: S603  (our own program, no shell)
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
                pass_fds=(self._lifeline,),
                start_new_session=True,  # Ctrl-C in a debugger must not stop the nodes.
                env=env,
            )

    def _kill_all(self) -> None:
        while self._processes:
            with self._processes.popitem()[1] as process:
                process.kill()

    def _run[T](self, action: Callable[[Operator, ControllerClient, float], Awaitable[T]]) -> T:
        """Run an admin action on another thread, because this one may be running an event loop."""

        async def run() -> T:
            transport = GrpcTransport(bytes.fromhex(self._file.cluster), "test")
            addresses = {name: node.client for name, node in self._file.nodes.items()}
            endpoints = endpoints_of(self._file.endpoints)
            controller = ControllerClient(transport, endpoints, SystemRandom())
            try:
                deadline = asyncio.get_running_loop().time() + WAIT_SECONDS
                return await action(Operator(transport, addresses), controller, deadline)
            finally:
                await controller.close()
                await transport.close()

        def run_on_new_loop() -> T:
            with asyncio.Runner(loop_factory=new_event_loop) as runner:
                return runner.run(run())

        with ThreadPoolExecutor(1, "shardkv-local-cluster") as thread:
            return thread.submit(run_on_new_loop).result()

    async def _bootstrap(
        self, operator: Operator, controller: ControllerClient, deadline: float
    ) -> None:
        await self._wait_until_running(operator, deadline)
        controller_group, *groups = group_specs(self._file)
        await operator.bootstrap_groups([controller_group], deadline=deadline)
        await join_initial_groups(controller, operator, groups, deadline=deadline)
        await wait_for_groups(controller, operator, deadline=deadline)

    async def _wait_until_running(self, operator: Operator, deadline: float) -> None:
        for node, process in self._processes.items():
            while (status := (await operator.observe())[node]) is None or status.state != "running":
                if process.poll() is not None or asyncio.get_running_loop().time() > deadline:
                    output = self._stderr_file(node).read_text(errors="replace").strip()
                    raise Unavailable(f"{node} failed to start: {output or 'timed out'}")
                await asyncio.sleep(POLL_SECONDS)


def _reserve_ports(cleanup: ExitStack) -> int:
    """Return the first port of a free block, which stays reserved until `cleanup` closes.

    A socket on the block's last port keeps the clusters of parallel test processes out of it.
    """
    for base in SystemRandom().sample(BASE_PORTS, len(BASE_PORTS)):
        with ExitStack() as attempt:
            try:
                attempt.enter_context(socket.socket()).bind(("127.0.0.1", base + PORT_BLOCK - 1))
                for port in range(base, base + PORT_BLOCK - 1):
                    socket.create_server(("127.0.0.1", port)).close()
            except OSError:
                continue  # A port is in use.
            cleanup.enter_context(attempt.pop_all())
            return base
    raise Unavailable(f"no block of free ports between {BASE_PORTS.start} and {BASE_PORTS.stop}")
