"""`shardkv up`: run a cluster of node processes on this machine.

The command locks the directory, observes the current state and executes the next missing step, so
running it again after a crash finishes the job:

1. If there is no cluster, write `founding.yaml` with the full layout and a new cluster ID, create
   the node directories, and rename the file to `cluster.yaml`. From then on, the directories must
   exist.
2. Start a process for each node that is not already running. A node started manually with `shardkv
   node` is not managed, and is restarted only if it exits before the cluster is ready. A node
   that appears to have been forgotten would register again, so it is started only if the controller
   turns out to list it. A node that joined later is started too if its directory is `DIR/NAME`,
   but its failure does not stop the others.
3. Bootstrap the controller and the groups, and add their members (`admin/bootstrap.py`).
4. Join the initial groups in one configuration, and record that in the file `founded`. From then
   on, the controller's configuration and the groups' logs are the source of truth for placement,
   and `cluster.yaml` only describes the initial layout. Step 3 therefore never adds back a node
   that has since been replaced.

Each node inherits the read end of a pipe whose write end only this process holds. When this process
exits, even by `kill -9`, the nodes see end-of-file and stop. The next `up` waits for that
(`child_lock.py`).

Standard output is a documented interface: scripts split each line into words. Sentences go to
standard error.
"""

import asyncio
import os
import secrets
import shlex
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

from labrpc.errors import RpcError
from labrpc.grpc.transport import GrpcTransport
from labrpc.system.durability import sync_directory
from raft.errors import DataInUse
from raft.host.background import cancel_and_wait
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import CONTROLLER, View
from shardkv.client.credentials import without_logins
from shardkv.cluster.admin.auth_setup import read_admin_password
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.cluster_init import (
    BOOTSTRAP_FILE,
    BOOTSTRAPPED_FILE,
    ClusterOptions,
    DirectoryLock,
    check_directory_empty,
    check_owner,
    group_specs,
    local_joined_nodes,
    prepare_cluster,
)
from shardkv.cluster.admin.configuration import endpoints_of, join_initial_groups, wait_for_groups
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.admin.replication_factor import record_initial_replication
from shardkv.cluster.backup.replication import complete_restore
from shardkv.datadir import (
    access_file,
    cluster_file,
    location_check,
    node_directory,
    node_secret,
    permissions,
)
from shardkv.datadir.atomic_file import replace_file
from shardkv.datadir.cluster_file import ClusterFile
from shardkv.datadir.membership import known_membership
from shardkv.errors import ShardKVError, Unavailable
from shardkv.process import child_lock
from shardkv.protocol.admin import Statuses, leader_of
from shardkv.settings import sources, tls
from shardkv.settings.table import ConfigError, NodeConfig
from shardkv.util.text import plural

START_SECONDS: Final = 180.0
"""The startup timeout, until every group has all its voters and every node knows that."""
RESTORED_SECONDS: Final = 1800.0
"""The timeout for replicating the groups of a restored cluster to all their nodes."""
PROGRESS_SECONDS: Final = 5.0
"""The interval between "waiting for" messages."""
STOP_SECONDS: Final = 10.0
"""How long a node may take to stop before it is killed."""
REDIS_PORT_OFFSET: Final = 3
OWN_VARIABLES: Final = ("node", "client", "peer", "http", "seeds", "shards")
"""Node-specific and cluster-wide settings that nodes do not inherit from the environment."""


class Process(ABC):
    """A node or the Redis gateway, started by `up` or externally."""

    def __init__(self, name: str, command: list[str]) -> None:
        self.name = name
        self.command = command

    @abstractmethod
    def exit_reason(self) -> str:
        """Describe how the process exited, or return "" while it is running."""

    def exit_report(self) -> str:
        """Describe how the process exited and how to restart it."""
        return f"{self.name} {self.exit_reason()}; restart it with: {shlex.join(self.command)}"


def _child_environment() -> dict[str, str]:
    """Return the environment for a node process."""
    own = {sources.variable(key) for key in OWN_VARIABLES}
    given = without_logins(sources.environment())
    return {key: value for key, value in given.items() if key not in own}


def _shared_config(shared: Path | None) -> NodeConfig:
    """Return the settings that all nodes share."""
    return sources.load(flags={"node": "n1"}, environment=_child_environment(), file=shared).config


class ExternalProcess(Process):
    """A node process that was running before `up` started, and that `up` does not stop."""

    def __init__(self, name: str, command: list[str], directory: Path, pid: int) -> None:
        super().__init__(name, command)
        self._directory = directory
        self._pid = pid
        self._has_ended = False

    def exit_reason(self) -> str:
        # The node locks its directory while it runs. Unlike a probe by signal, the lock is not
        # fooled by a zombie or a reused process ID.
        try:
            if not self._has_ended:
                self._has_ended = node_directory.running_pid(self._directory) != self._pid
        except DataInUse:  # another process is starting there
            self._has_ended = True
        return "exited" if self._has_ended else ""


class ChildProcess(Process):
    """A process that `up` started and that exits with it."""

    def __init__(
        self,
        name: str,
        command: list[str],
        lifeline: int,
        lock: int,
        stdout: int = subprocess.DEVNULL,
    ) -> None:
        super().__init__(name, command)
        self.process = subprocess.Popen(  # noqa: S603  (our own program, no shell)
            [sys.executable, "-P", "-m", "shardkv", *command[1:], "--lifeline", str(lifeline)],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            pass_fds=(lifeline, lock),
            start_new_session=True,  # Only `up` receives Ctrl-C, and then stops its nodes.
            env=_child_environment(),
        )

    def exit_reason(self) -> str:
        status = self.process.poll()
        if status is None:
            return ""
        return f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"


def _remaining_timeout(deadline: float) -> float:
    """Return the timeout for a request before the deadline, which is at least a second."""
    return max(deadline - asyncio.get_running_loop().time(), 1.0)


class Launcher:
    """The supervisor of one cluster's node processes.

    Args:
        shared: A settings file shared by all nodes.
        report: Called with each line for standard output.
        warn: Called with each line for standard error.
        redis: Whether to run a Redis gateway as well.
    """

    def __init__(
        self,
        file: ClusterFile,
        shared: Path | None,
        *,
        report: Callable[[str], None],
        warn: Callable[[str], None],
        redis: bool = False,
    ) -> None:
        self._redis = redis
        self._gateway: ChildProcess | None = None
        self._shared = shared
        self._report = report
        self._warn = warn
        self._data = Path(next(iter(file.nodes.values())).data).parent
        self._known = known_membership(self._data, file)
        joined = local_joined_nodes(self._data, file.cluster, self._known.joined)
        self._entries = file.nodes | joined  # the nodes that `up` may start
        added = [
            entry.client for name, entry in joined.items() if name not in self._known.forgotten
        ]
        self._file = replace(file, added_endpoints=(*file.added_endpoints, *added))
        self._child_lock = child_lock.acquire(self._data)
        self._lifeline_read, self._lifeline = os.pipe()
        self._processes: dict[str, Process] = {}
        self._stopping = asyncio.Event()
        self._signals = 0
        self._wait_reason = ""

    async def run(self) -> int:
        """Start the nodes, finish the bootstrap, run until a signal, and return the exit status."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # Under `nohup`, SIGHUP must stay ignored.
            if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
                loop.add_signal_handler(number, self._on_signal)
        watch: asyncio.Task[None] | None = None
        status = 0
        try:
            self._start_members()
            status = await self._wait_until_ready()
            if self._redis and status == 0 and not self._stopping.is_set():
                status = await self._start_gateway()
            if status == 0 and not self._stopping.is_set():
                pages = [at for name in self._processes if (at := self._entries[name].http)]
                scheme = "http" if tls.of_environment(sources.environment()) is None else "https"
                if pages:
                    self._report(f"page {scheme}://{pages[0]}/")
                self._report("ready")
                watch = loop.create_task(self._monitor_processes())
                await self._stopping.wait()
        finally:
            if watch is not None:
                watch.cancel()
            if self._gateway is not None:
                with self._gateway.process as gateway:
                    gateway.kill()  # It is stateless.
            killed = await self._stop_all()
            os.close(self._lifeline)
            os.close(self._lifeline_read)
            os.close(self._child_lock)
        return status or (1 if killed and self._signals < 2 else 0)

    def _start_members(self) -> None:
        """Start the nodes that are not running, except those that appear to be forgotten."""
        for name in self._entries:
            if found := self._find_running(name):
                self._processes[name] = found
            elif name not in self._known.forgotten:
                self._processes[name] = self._spawn_node(name)
        if not self._processes:
            raise ConfigError(
                f"all the nodes in {self._data / cluster_file.NAME} have been forgotten; start "
                f"the current ones ({', '.join(self._known.joined)}) with `shardkv node --data DIR`"
            )

    async def _start_gateway(self) -> int:
        """Start the Redis gateway next to the first node, and return 0 or its failure status."""
        host, _, port = self._file.endpoints[0].rpartition(":")
        command = ["shardkv", "redis", "--listen", f"{host}:{int(port) + REDIS_PORT_OFFSET}"]
        command += ["--endpoints", ",".join(self._file.endpoints)]
        self._gateway = ChildProcess(
            "the Redis gateway", command, self._lifeline_read, self._child_lock, subprocess.PIPE
        )
        output = self._gateway.process.stdout
        assert output is not None
        if url := (await asyncio.to_thread(output.readline)).decode().strip():
            self._report(f"redis {url}")
            return 0
        return max(self._gateway.process.wait(), 1)

    def _spawn_node(self, name: str) -> ChildProcess:
        return ChildProcess(name, self._command(name), self._lifeline_read, self._child_lock)

    def _command(self, name: str) -> list[str]:
        """Return the command that starts a node, with a placeholder for an unknown directory."""
        data = self._entries[name].data if name in self._entries else "DIR"
        config = [] if self._shared is None else ["--config", str(self._shared)]
        return ["shardkv", "node", "--data", data, *config]

    def _find_running(self, name: str) -> ExternalProcess | None:
        """Return the process already running in the node's directory, or None."""
        directory = Path(self._entries[name].data)
        if (pid := node_directory.running_pid(directory)) is None:
            return None
        self._warn(
            f"{name} is already running as process {pid}; it will not be stopped with the "
            "other nodes"
        )
        return ExternalProcess(name, self._command(name), directory, pid)

    @property
    def _children(self) -> list[ChildProcess]:
        return [node for node in self._processes.values() if isinstance(node, ChildProcess)]

    def _on_signal(self) -> None:
        self._signals += 1
        self._stopping.set()
        if self._signals > 1:
            self._kill_all()

    async def _wait_until_ready(self) -> int:
        """Bring every node to a serving state, and return 0 or a failure status."""
        files = tls.of_environment(sources.environment())
        client_tls = files.dialling() if files is not None else None
        cluster = bytes.fromhex(self._file.cluster)
        credential = node_secret.proof(self._secret(), cluster, "up")
        transport = GrpcTransport(cluster, "up", tls=client_tls, credential=credential)
        work = asyncio.create_task(self._bring_up_cluster(transport))
        stopped = asyncio.create_task(self._stopping.wait())
        died = asyncio.create_task(self._wait_for_child_exit())
        try:
            await self._wait_for_any(work, stopped, died)
            if work.done():
                work.result()
                return 0
            return self._report_exit(died.result()) if died.done() else 0
        except (ShardKVError, ShardCtrlerError, RpcError) as error:
            self._warn(f"not ready: {error}")
            return 3
        finally:
            await cancel_and_wait(work, stopped, died)
            await transport.close()

    def _secret(self) -> bytes:
        """Return the node secret, which this process uses to authenticate during the bootstrap."""
        entry = self._entries[next(iter(self._processes))]
        return node_secret.read(Path(entry.data), _shared_config(self._shared).node_secret_file)

    async def _wait_for_any(self, *tasks: asyncio.Task[Any]) -> None:
        """Wait for any of the tasks to finish, periodically reporting what is pending."""
        while True:
            done, _ = await asyncio.wait(
                tasks, timeout=PROGRESS_SECONDS, return_when=asyncio.FIRST_COMPLETED
            )
            if done:
                return
            self._warn(f"waiting for {self._wait_reason}")

    async def _bring_up_cluster(self, transport: GrpcTransport) -> None:
        deadline = asyncio.get_running_loop().time() + START_SECONDS
        await self._announce_nodes(list(self._processes), transport, deadline)
        await self._report_unmanaged(transport)
        operator = self._operator(transport)
        controller, *initial_groups = group_specs(self._file)
        marker = self._data / BOOTSTRAPPED_FILE
        self._wait_reason = "the controller"
        if not location_check.is_present(marker):
            await operator.bootstrap_groups([controller], deadline=deadline)
        client = ControllerClient(
            transport, endpoints_of(self._file.endpoints), Random(secrets.randbits(64))
        )
        try:
            if resumed := await self._start_still_registered(client, deadline):
                await self._announce_nodes(resumed, transport, deadline)
                operator = self._operator(transport)
            self._wait_reason = (
                "every group to have a leader and all its replicas" + self._unstarted_nodes_note()
            )
            if not location_check.is_present(marker):
                finish = partial(complete_restore, client=client, transport=transport)
                await self._replicate_restored(operator, initial_groups, finish)
                # Replication may have taken a long time.
                deadline = asyncio.get_running_loop().time() + START_SECONDS
                await join_initial_groups(client, operator, initial_groups, deadline=deadline)
                replace_file(marker, "Step 4 of `shardkv up` is done.\n")
            await self._wait_for_user_table(deadline)
            await wait_for_groups(client, operator, deadline=deadline)
            await record_initial_replication(
                client,
                operator,
                requested=self._file.requested_replicas,
                initial_nodes=len(self._file.nodes),
                timeout=_remaining_timeout(deadline),
            )
            view = await client.newest(timeout=_remaining_timeout(deadline))
            others = {str(node): at.client for node, at in view.directory.nodes.items()}
            self._report_absent(view, await operator.with_nodes(others).observe())
        finally:
            await client.close()

    def _operator(self, transport: GrpcTransport) -> Operator:
        """Return an operator for the nodes that must serve before the cluster is ready.

        A node that joined later is needed only as far as a quorum needs it.
        """
        names = [name for name in self._file.nodes if name in self._processes]
        return Operator(transport, {name: self._entries[name].client for name in names})

    async def _report_unmanaged(self, transport: GrpcTransport) -> None:
        """Name the nodes that are down and that `up` cannot start, since a quorum may need them."""
        elsewhere = {
            name: client
            for name, client in self._known.joined.items()
            if name not in self._entries and name not in self._known.forgotten
        }
        for name, status in (await Operator(transport, elsewhere).observe()).items():
            if status is None:
                self._warn(
                    f"{name} joined later and is not responding at {elsewhere[name]}. `up` cannot "
                    f"start it, because its data is not in {self._data / name}; start it with: "
                    f"{shlex.join(self._command(name))}"
                )

    def _unstarted_nodes_note(self) -> str:
        """Return a remark on the nodes that a quorum may need but `up` has not started, or ""."""
        names = [
            name for name in (*self._file.nodes, *self._known.joined) if name not in self._processes
        ]
        if not names:
            return ""
        return f" (not started: {', '.join(names)}; start any that is a member with `shardkv node`)"

    async def _start_still_registered(self, client: ControllerClient, deadline: float) -> list[str]:
        """Start and return the nodes that only appeared to be forgotten, and report the others."""
        held_back = [
            name
            for name in self._known.forgotten
            if name in self._entries and name not in self._processes
        ]
        if not held_back:
            return []
        self._wait_reason = "the controller" + self._unstarted_nodes_note()
        registered = (await client.newest(timeout=_remaining_timeout(deadline))).directory.nodes
        for name in held_back:
            entry = self._entries[name]
            if name in map(str, registered):
                if node_directory.exists(Path(entry.data)):  # Otherwise the node reports that.
                    check_owner(Path(entry.data), name, self._file.cluster)
                process = self._find_running(name) or self._spawn_node(name)
                self._processes[name] = process
            elif name not in self._file.nodes:
                self._warn(f"{name} was forgotten and is not started")
            else:
                self._warn(
                    f"{name} was forgotten and is not started; remove it from `nodes:` in "
                    f"{self._data / cluster_file.NAME}"
                )
        return [name for name in held_back if name in self._processes]

    def _report_absent(self, view: View, seen: Statuses) -> None:
        """Name each voter that `up` does not run and that is down; `ready` does not cover it."""
        absent: dict[str, list[str]] = {}
        for gid in (CONTROLLER, *view.config.groups):
            led = leader_of(gid, seen)
            for member in view.members(gid) if led is None else led[1].voters:
                if member.node not in self._processes and seen.get(member.node) is None:
                    absent.setdefault(member.node, []).append(str(gid))
        for name, gids in absent.items():
            self._warn(
                f"{name} is not running, so its replica is missing from "
                f"{plural('group', len(gids))} {', '.join(gids)}; start it with: "
                f"{shlex.join(self._command(name))}"
            )

    async def _wait_for_user_table(self, deadline: float) -> None:
        """Wait until every node has stored the user table, with users if `admin` is to exist.

        A node rejects clients until then, and would keep rejecting them if the controller lost its
        quorum.
        """
        needs_users = _shared_config(self._shared).admin_password_file is not None
        for name in self._file.nodes.keys() & self._processes.keys():
            entry = self._entries[name]
            self._wait_reason = f"{name} to receive the user table"
            while not access_file.is_received(Path(entry.data), with_users=needs_users):
                if asyncio.get_running_loop().time() > deadline:
                    raise Unavailable(f"{name} has not received the user table; see {entry.log}")
                await asyncio.sleep(0.05)

    async def _replicate_restored(
        self,
        operator: Operator,
        initial_groups: list[GroupSpec],
        finish: Callable[[Path], Awaitable[None]],
    ) -> None:
        """Add the remaining voters to the groups of a restored cluster, which start with one each.

        The marker file is deleted last, so the next `up` resumes after an interruption.
        """
        mark = self._data / cluster_file.GROWING
        if not location_check.is_present(mark):
            return
        deadline = asyncio.get_running_loop().time() + RESTORED_SECONDS
        await operator.bootstrap_groups(initial_groups, deadline=deadline, progress=self._warn)
        await finish(mark.parent / self._file.controller[0])
        mark.unlink()
        sync_directory(mark.parent)

    async def _announce_nodes(
        self, names: Sequence[str], transport: GrpcTransport, deadline: float
    ) -> None:
        """Print a line for each node, in order, as soon as the node responds."""
        waiting = list(names)
        operator = Operator(transport, {name: self._entries[name].client for name in names})
        while waiting:
            seen = await operator.observe()
            waiting = [name for name in waiting if name in self._processes]  # Some may have failed.
            while waiting and (status := seen[waiting[0]]) is not None:
                if status.state == "stopping":
                    break  # `_wait_for_child_exit` restarts the node after it exits.
                name = waiting.pop(0)
                self._report(f"{name} client {self._entries[name].client} pid {status.pid}")
            if not waiting:
                return
            name = waiting[0]
            if asyncio.get_running_loop().time() > deadline:
                raise Unavailable(f"{name} is not responding; see {self._entries[name].log}")
            self._wait_reason = f"{name} to respond"
            await asyncio.sleep(0.05)

    async def _wait_for_child_exit(self) -> ChildProcess:
        """Wait for a child process to exit and return it.

        An external process that exits is restarted as a child. It was probably already shutting
        down, as nodes do after their `up` was killed. A node that joined later and fails to start
        is only reported, because a script or service manager may be starting it too.
        """
        while True:
            for name, process in list(self._processes.items()):
                if not process.exit_reason():
                    continue
                if isinstance(process, ChildProcess):
                    if name in self._file.nodes or len(self._processes) == 1:
                        return process
                    self._report_exit(process)
                    del self._processes[name]
                    continue
                self._processes[name] = self._spawn_node(name)
            await asyncio.sleep(0.05)

    def _report_exit(self, process: ChildProcess) -> int:
        self._warn(f"{process.exit_report()}; its log: {self._entries[process.name].log}")
        return max(process.process.returncode, 1)

    async def _monitor_processes(self) -> None:
        """Report each process that exits, with its restart command, but do not restart it."""
        running = [*self._processes.values(), *filter(None, [self._gateway])]
        while running:
            for process in [one for one in running if one.exit_reason()]:
                running.remove(process)
                self._warn(process.exit_report())
            await asyncio.sleep(0.2)

    async def _stop_all(self) -> bool:
        """Stop every node that `up` started, and return whether any had to be killed.

        The nodes get SIGINT, which skips leadership transfers, because all of them are stopping.
        """
        running = [node for node in self._children if not node.exit_reason()]
        for node in running:
            with suppress(ProcessLookupError):
                node.process.send_signal(signal.SIGINT)
        began, warned = asyncio.get_running_loop().time(), False
        while left := [node.name for node in running if not node.exit_reason()]:
            waited = asyncio.get_running_loop().time() - began
            if waited > STOP_SECONDS:
                self._kill_all()
                return True
            if waited > 1 and not warned:
                warned = True
                self._warn(f"waiting for {', '.join(left)} to stop")
            await asyncio.sleep(0.02)
        return False

    def _kill_all(self) -> None:
        for node in self._children:
            if not node.exit_reason():
                node.process.kill()
                node.process.wait()


def up(
    plan: ClusterOptions,
    *,
    report: Callable[[str], None],
    warn: Callable[[str], None],
    redis: bool = False,
) -> int:
    """Run a cluster until SIGINT or SIGTERM, and return the exit status.

    Args:
        plan: Options that `preview_cluster` has validated.

    Raises:
        ConfigError, DataUnusable, AddressInUse, DataInUse: Nothing was started.
    """
    password_file = _shared_config(plan.config).admin_password_file
    if (seeds := sources.variable("seeds")) in sources.environment():
        warn(f"{seeds} is only for clients here: `up` runs its own cluster and joins no other")
    with location_check.as_data_unusable(plan.data):
        marker = plan.data / BOOTSTRAPPED_FILE
        if password_file is not None and not location_check.is_present(marker):
            read_admin_password(password_file)  # Validate the password before creating anything.
        plan.data.mkdir(parents=True, exist_ok=True)
        for directory in plan.data.iterdir():
            permissions.check_owner_keeps_access(directory)
        names = (cluster_file.NAME, BOOTSTRAP_FILE)
        if not any(location_check.is_present(plan.data / name) for name in names):
            check_directory_empty(plan.data)  # Check this before the lock file is created.
        lock = DirectoryLock(plan.data)
    try:
        with location_check.as_data_unusable(plan.data):
            child_lock.wait_for_release(plan.data, STOP_SECONDS, warn)
            file = prepare_cluster(plan)
        entries = file.nodes.values()
        tls.check_names(
            tls.of_environment(sources.environment()),
            [address for entry in entries for address in (entry.client, entry.peer)],
        )
        return asyncio.run(Launcher(file, plan.config, report=report, warn=warn, redis=redis).run())
    finally:
        lock.release()
