"""`shardkv demo`: a fault tolerance scenario that runs on real processes and files.

The workload repeatedly writes every source file of Python's standard library. At the same time,
clients append to a shared counter log, transactions transfer money between 100 accounts, and probes
read from every shard.

The cluster starts with three nodes. A fourth node joins and automatically takes its share of the
shards. A leader is killed and restarted. Two more nodes join and take their shares too. Then the
first group leaves, and all processes are killed simultaneously and restarted.

The demo checks that:

- Each file has the right contents and the version that its last write returned, so no write was
  lost or applied twice.
- The counter log contains each acknowledged append exactly once, in each client's order.
- The account balances always add up to the same total. The accounts are spread over all shards, so
  most transfers are cross-group transactions.
"""

import asyncio
import os
import shutil
import signal
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

import click

from labrpc.grpc.transport import GrpcTransport
from raft import file_checks
from raft.host.background import cancel_and_wait
from shardctrler.types import CONTROLLER
from shardkv import aio
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit
from shardkv.cli.request import BoundedInt, PathType
from shardkv.cluster.admin.operator import Operator
from shardkv.cluster.admin.replica_moves import groups_of
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.routing import SlotRouting
from shardkv.common.transactions import Add, AtLeast
from shardkv.common.types import Put, Row
from shardkv.datadir import cluster_file
from shardkv.datadir.cluster_file import ClusterFile
from shardkv.errors import CheckFailed, OutcomeUnknown, ShardKVError
from shardkv.process.event_loop import loop_factory
from shardkv.process.up import START_SECONDS
from shardkv.protocol.admin import ReplicaStatus, Statuses, leader_of, leaders_of
from shardkv.settings import sources, tls, values
from shardkv.settings.shared import check_shareable
from shardkv.settings.values import ConfigError
from shardkv.store.async_store import AsyncStore

ACCOUNTS: Final = 100
OPENING: Final = 100
CLIENTS: Final = 8
AMOUNT_MAX: Final = 60
TRANSFER_PAUSE_SECONDS: Final = 0.02
SNAPSHOT_PAUSE_SECONDS: Final = 0.5
REFUSED_SECONDS_MAX: Final = 600.0
"""Retriable errors for this long count as a failure, even on a heavily loaded machine."""
REFUSED_PAUSE_SECONDS: Final = 0.1


class DemoFailed(Exception):
    """The store lost, duplicated or reordered data, or did not recover."""


async def retry_until_answered[T](call: Callable[[], Awaitable[T]], *, reads: bool = False) -> T:
    """Return the result of `call`, retrying errors that guarantee it had no effect.

    Args:
        reads: Whether the call is read-only, and can therefore also be retried after an unknown
            outcome.
    """
    deadline = asyncio.get_running_loop().time() + REFUSED_SECONDS_MAX
    while True:
        try:
            return await call()
        except ShardKVError as error:
            may_repeat = error.retriable or (reads and isinstance(error, OutcomeUnknown))
            if not may_repeat or asyncio.get_running_loop().time() > deadline:
                raise
        await asyncio.sleep(REFUSED_PAUSE_SECONDS)


class Accounts:
    """A bank workload: several clients transfer money while one checks the total.

    Args:
        stopping: Returns True when the clients should stop.
    """

    def __init__(self, stores: Sequence[AsyncStore], stopping: Callable[[], bool]) -> None:
        self._stores = stores
        self._stopping = stopping
        self._names = [f"account/{number}" for number in range(ACCOUNTS)]
        self.transfers = 0  # committed; excludes those rejected for insufficient funds
        self.snapshots = 0

    async def open(self) -> None:
        """Give every account the same opening balance."""
        puts = [Put(name, str(OPENING)) for name in self._names]
        await retry_until_answered(lambda: self._stores[0].batch(puts))

    def work(self) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines that run for the whole demo."""
        clients = [
            self._transfer(self._stores[number % len(self._stores)], Random(number))
            for number in range(CLIENTS)
        ]
        return [*clients, self._audit_loop()]

    async def _transfer(self, store: AsyncStore, rng: Random) -> None:
        while not self._stopping():
            source, target = rng.sample(self._names, 2)
            amount = rng.randint(1, AMOUNT_MAX)
            checks = [AtLeast(source, amount)]
            writes = [Add(source, -amount), Add(target, amount)]
            try:
                await retry_until_answered(partial(store.txn, checks, writes))
                self.transfers += 1
            except CheckFailed, OutcomeUnknown:
                pass  # insufficient funds, or applied atomically or not at all
            await asyncio.sleep(TRANSFER_PAUSE_SECONDS)

    async def _audit_loop(self) -> None:
        while not self._stopping():
            await self.check()
            await asyncio.sleep(SNAPSHOT_PAUSE_SECONDS)

    async def check(self) -> None:
        """Check the balances in a snapshot of all accounts.

        Raises:
            DemoFailed: The total has changed or a balance is negative.
        """
        rows = await retry_until_answered(
            lambda: self._stores[-1].snapshot(self._names), reads=True
        )
        check_total(list(rows.values()))
        self.snapshots += 1


def check_total(rows: Sequence[Row]) -> None:
    """Raise `DemoFailed` if the total has changed or a balance is negative."""
    balances = [int(row.value or 0) for row in rows]
    if sum(balances) != ACCOUNTS * OPENING or min(balances) < 0:
        raise DemoFailed(
            f"the account balances sum to {sum(balances)} (expected {ACCOUNTS * OPENING}), and "
            f"the lowest balance is {min(balances)}"
        )


INITIAL_NODES: Final = 3
NODES: Final = 6
"""Total number of nodes, including those that join later."""
SHARDS: Final = 64
PEAK_MAX: Final = 1.10
"""The cluster is even once no node holds more than this multiple of an equal share."""
WRITERS: Final = 48
"""Number of concurrent file writes."""
APPENDERS: Final = 4
APPEND_PAUSE_SECONDS: Final = 0.05
PROBE_PAUSE_SECONDS: Final = 0.05
OPERATION_SECONDS: Final = 60.0
"""Timeout of each operation. It is longer than any disruption that the demo causes."""
READY_SECONDS: Final = 2 * START_SECONDS + 10
"""Longer than the timeout of `up`, so that `up` can report what it was waiting for."""
STEP_SECONDS: Final = 600.0
"""Timeout of each step, long enough for a heavily loaded machine."""
QUIET_SECONDS: Final = 20.0
"""Interval between messages that say what the demo is waiting for."""
POLL_SECONDS: Final = 0.05
DISK_BYTES_MAX: Final = 1_500_000_000
"""Upper bound on the cluster's disk usage."""
COUNTER: Final = b"counter.log"
FILES: Final = b"lib/"


@dataclass(slots=True)
class Files:
    """The files in the workload and the results of writing them."""

    contents: dict[bytes, bytes]
    versions: dict[bytes, int] = field(default_factory=dict)  # returned by the last write
    acknowledged: Counter[bytes] = field(default_factory=Counter)
    unknown: set[bytes] = field(default_factory=set)  # files with a write of unknown outcome
    passes: int = 0


@dataclass(slots=True)
class Probes:
    """The completed shard probes as (shard, start, end), in event loop time."""

    done: list[tuple[int, float, float]] = field(default_factory=list)

    def longest(self, since: float, shards: frozenset[int] | None = None) -> float:
        """Return the longest time that a probe of these shards was in flight after `since`."""
        took = [
            ended - max(started, since)
            for shard, started, ended in self.done
            if ended > since and (shards is None or shard in shards)
        ]
        return max(took, default=0.0)


def source_files() -> dict[bytes, bytes]:
    """Return the contents of every source file in Python's standard library, by key."""
    root = Path(sysconfig.get_paths()["stdlib"])
    found = {}
    for path in sorted(root.rglob("*.py")):
        parts = path.relative_to(root).parts
        if not {"site-packages", "dist-packages"} & set(parts) and path.is_file():
            data = path.read_bytes()
            if len(data) <= VALUE_BYTES_MAX:
                found[FILES + os.fsencode("/".join(parts))] = data
    return found


class Cluster:
    """The demo's processes: `shardkv up` and the nodes that are started individually."""

    def __init__(self, directory: Path, base_port: int) -> None:
        self.directory = directory
        self._base_port = base_port
        self._up: asyncio.subprocess.Process | None = None
        self._nodes: dict[str, int] = {}  # name -> pid
        self._extra_nodes: list[asyncio.subprocess.Process] = []
        self._joined: list[str] = []
        self._relay: asyncio.Task[None] | None = None
        self._expected = ["starting ", "export ", "shardkv up: waiting for "]
        """The beginnings of the messages of `up` that the demo's own output replaces."""

    async def start(self) -> None:
        """Run `shardkv up`, which also starts the nodes that joined, and wait until it is ready."""
        self._up = await _shardkv(
            "up", "--data", str(self.directory), "--nodes", str(INITIAL_NODES),
            "--groups", "1", "--replicas", str(INITIAL_NODES),
            "--shards", str(SHARDS), "--base-port", str(self._base_port),
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        assert self._up.stdout is not None and self._up.stderr is not None
        self._relay = asyncio.create_task(self._relay_unexpected(self._up.stderr))
        with suppress(TimeoutError):
            async with asyncio.timeout(READY_SECONDS):
                while line := (await self._up.stdout.readline()).decode().strip():
                    if line == "ready":
                        return
                    name, *_, pid = line.split()
                    if name != "page":
                        self._nodes[name] = int(pid)
        raise DemoFailed("`shardkv up` did not become ready")

    async def _relay_unexpected(self, messages: asyncio.StreamReader) -> None:
        while line := (await messages.readline()).decode(errors="replace"):
            if not line.startswith(tuple(self._expected)):
                sys.stderr.write(line)

    @property
    def clients(self) -> dict[str, str]:
        """The client address of each node, including those that have not joined yet."""
        ports = (self._base_port + 10 * number for number in range(NODES))
        return {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}

    async def grow(self, size: int) -> None:
        """Add nodes until there are `size`, with the commands that an operator would use."""
        for node in list(self.clients)[INITIAL_NODES + len(self._joined) : size]:
            process = await _shardkv(
                "init", "--data", str(self.directory / node), "--node", node,
                "--client", self.clients[node], "--join", self.clients["n1"], "--timeout", "60",
                stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE,
            )  # fmt: skip
            _, errors = await process.communicate()  # start instructions or an error message
            if process.returncode:
                raise DemoFailed(f"`shardkv init` failed for {node}: {errors.decode().strip()}")
            self._joined.append(node)
            await self.restart(node)

    @property
    def file(self) -> ClusterFile:
        return cluster_file.read(self.directory / cluster_file.NAME)

    def kill(self, node: str) -> None:
        """Kill one node with SIGKILL."""
        self._expected.append(f"shardkv up: {node} was killed by signal 9;")
        os.kill(self._nodes[node], signal.SIGKILL)

    async def restart(self, node: str) -> None:
        """Start one node with the command that `up` prints when a node exits."""
        process = await _shardkv("node", "--data", str(self.directory / node))
        self._extra_nodes.append(process)
        self._nodes[node] = process.pid

    async def kill_all(self) -> None:
        """Kill all processes simultaneously with SIGKILL, if any are running."""
        if self._up is None:
            return
        for node in self._nodes:
            with suppress(ProcessLookupError):
                self.kill(node)
        with suppress(ProcessLookupError):
            os.kill(self._up.pid, signal.SIGKILL)
        await self._wait_for_exit()

    async def stop(self) -> int:
        """Stop all processes with SIGINT and return the exit status of `up`."""
        if self._up is None:
            return 0
        for process in (*self._extra_nodes, self._up):
            with suppress(ProcessLookupError):
                process.send_signal(signal.SIGINT)
        return await self._wait_for_exit()

    async def _wait_for_exit(self) -> int:
        assert self._up is not None
        for process in self._extra_nodes:
            await process.wait()
        status = await self._up.wait()
        if self._relay is not None:
            await self._relay
        self._extra_nodes = []
        self._nodes = {}
        self._up = None
        return status


async def _shardkv(
    *arguments: str, stdout: int | None = None, stderr: int | None = None
) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", "shardkv", *arguments,
        stdin=asyncio.subprocess.DEVNULL, stdout=stdout, stderr=stderr, start_new_session=True,
        env=node_environment(),
    )  # fmt: skip


def node_environment() -> dict[str, str]:
    """Return the environment of the demo's processes.

    Raises:
        ConfigError: The environment or `SHARDKV_CONFIG` has a setting that the demo cannot use.
    """
    environment = dict(sources.environment())
    named = environment.get("SHARDKV_CONFIG")
    file = PathType().convert(named, None, None) if named else None
    given = sources.collect(environment=environment, file=file)
    if check_shareable(file, environment) not in (None, SHARDS):
        raise ConfigError(f"{given['shards'].where}: the demo uses {SHARDS} shards; remove it")
    if "admin_password_file" in given and not values.is_off(given["admin_password_file"].joined):
        raise ConfigError(
            f"{given['admin_password_file'].where}: the demo's clients do not log in; remove it"
        )
    environment.pop(sources.variable("seeds"), None)  # The added nodes must join this cluster.
    if "ballast_bytes" not in given:  # A ballast file would be larger than all the data.
        environment[sources.variable("ballast_bytes")] = "0"
    return environment


class Workload:
    """The client activity that runs for the whole demo. The last store only reads."""

    def __init__(self, stores: list[AsyncStore], files: Files) -> None:
        self._stores = stores
        self.files = files
        self.accounts = Accounts(stores, lambda: self._stopping)
        self.appended = [0] * APPENDERS  # lines per client, acknowledged or of unknown outcome
        self.appends_unknown: set[tuple[int, int]] = set()
        self.probes = Probes()
        self._stopping = False
        self._loop = asyncio.get_running_loop()
        self._tasks: list[asyncio.Task[None]] = []
        self._began = self._loop.time()
        self._ended = 0.0

    @property
    def operations(self) -> int:
        """Number of writes acknowledged so far."""
        return self.files.acknowledged.total() + sum(self.appended) - len(self.appends_unknown)

    @property
    def seconds(self) -> float:
        """How long the workload has been running."""
        return (self._ended or self._loop.time()) - self._began

    async def start(self) -> None:
        await self.accounts.open()
        work = [self._write_passes(), *(self._append(number) for number in range(APPENDERS))]
        work += self.accounts.work()
        work += [self._probe(shard, key) for shard, key in key_per_shard().items()]
        self._tasks = [asyncio.create_task(one) for one in work]

    async def stop(self) -> None:
        """Wait for the operations in flight to finish, and raise any task's exception."""
        self._stopping = True
        await asyncio.gather(*self._tasks)
        self._ended = self._loop.time()

    async def abort(self) -> None:
        """Cancel all tasks without checking their results."""
        await cancel_and_wait(*self._tasks)

    def check(self) -> None:
        """Raise the exception of any task that has failed."""
        for task in self._tasks:
            if task.done():
                task.result()

    async def _write_passes(self) -> None:
        """Write all files repeatedly and concurrently, finishing each pass before the next."""
        while not self._stopping:
            waiting = iter(self.files.contents.items())
            await asyncio.gather(*(self._write(waiting) for _ in range(WRITERS)))
            self.files.passes += 1

    async def _write(self, waiting: Iterator[tuple[bytes, bytes]]) -> None:
        for key, data in waiting:  # The iterator is shared, so each file goes to one writer.
            try:
                self.files.versions[key] = await retry_until_answered(
                    partial(self._stores[0].put, key, data)
                )
            except OutcomeUnknown:
                self.files.unknown.add(key)
            else:
                self.files.acknowledged[key] += 1
            if self._stopping and self.files.passes:
                return

    async def _append(self, number: int) -> None:
        """Append lines one at a time, so that the log preserves this client's order."""
        while not self._stopping:
            line = self.appended[number] + 1
            text = b"%d %d\n" % (number, line)
            try:
                await retry_until_answered(partial(self._stores[number].append, COUNTER, text))
            except OutcomeUnknown:
                self.appends_unknown.add((number, line))
            self.appended[number] = line
            await asyncio.sleep(APPEND_PAUSE_SECONDS)

    async def _probe(self, shard: int, key: bytes) -> None:
        while not self._stopping:
            started = self._loop.time()
            await retry_until_answered(partial(self._stores[-1].get, key), reads=True)
            self.probes.done.append((shard, started, self._loop.time()))
            await asyncio.sleep(PROBE_PAUSE_SECONDS)


def key_per_shard() -> dict[int, bytes]:
    """Return a key in each shard, by shard number."""
    routing = SlotRouting(SHARDS)
    keys = dict[int, bytes]()
    number = 0
    while len(keys) < SHARDS:
        key = b"probe/%d" % number
        keys.setdefault(routing(key), key)
        number += 1
    return keys


class Demo:
    """The demo scenario. `report` receives one line for each step."""

    _operator: Operator
    _load: Workload

    def __init__(self, cluster: Cluster, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._report = report
        self._began = time.monotonic()

    async def run(self) -> None:
        """Run the scenario and verify the results.

        Raises:
            DemoFailed, ShardKVError: A step or check failed.
        """
        contents = source_files()
        size = sum(map(len, contents.values()))
        self._log(f"{len(contents):,} source files from Python's standard library, {size:,} bytes")
        await self._cluster.start()
        self._log(f"ready: {INITIAL_NODES} nodes, with one group that owns all {SHARDS} shards")
        file = self._cluster.file
        files = tls.of_environment(sources.environment())
        async with AsyncExitStack() as stack:
            stores = [
                await stack.enter_async_context(
                    aio.connect(file.endpoints, timeout=OPERATION_SECONDS, tls=files)
                )
                for _ in range(APPENDERS + 1)
            ]
            client_tls = files.dialling() if files is not None else None
            transport = GrpcTransport(bytes.fromhex(file.cluster), "demo", tls=client_tls)
            stack.push_async_callback(transport.close)
            self._operator = Operator(transport, self._cluster.clients)
            load = self._load = Workload(stores, Files(contents))
            await load.start()
            try:
                outage, unavailable = await self._inject_faults()
                await load.stop()
            finally:
                await load.abort()
            appends = await self._verify(stores[0], load)
            await load.accounts.check()
        rate = load.operations / load.seconds
        written = sum(len(contents[key]) * n for key, n in load.files.acknowledged.items())
        self._report("")
        figures = {
            "files": f"{len(contents):,}, {size:,} bytes",
            "written": f"{load.files.passes} passes, {written:,} bytes",
            "operations": f"{load.operations:,} writes, {rate:,.0f} per second",
            "transfers": f"{load.accounts.transfers:,} between {ACCOUNTS} accounts; the total was "
            f"unchanged in all {load.accounts.snapshots} snapshots",
            "failover": f"{outage:.2f} s of downtime after a leader was killed",
            "unavailable": f"{unavailable:.2f} s at most for any shard during migration",
        }
        for name, figure in figures.items():
            self._report(f"{name:<16} {figure}")
        self._report(
            f"verified {len(contents):,} files, {appends:,} appends: nothing lost, nothing "
            "duplicated"
        )

    async def _inject_faults(self) -> tuple[float, float]:
        """Run all the faults and reconfigurations.

        Returns:
            The failover time after the leader was killed, and the longest time that a shard was
            unavailable during migration, both in seconds.
        """
        loop, load = asyncio.get_running_loop(), self._load
        # The cluster waits before it rebalances, so n4 joins as soon as the workload runs.
        self._log("a fourth node joins; the cluster rebalances automatically")
        await self._cluster.grow(INITIAL_NODES + 1)
        began = loop.time()
        await self._wait_for_shares(INITIAL_NODES + 1)
        unavailable = load.probes.longest(began)
        self._log(f"{load.operations / load.seconds:,.0f} writes per second so far")
        outage = await self._kill_leader()
        began = loop.time()
        self._log("two more nodes join")
        await self._cluster.grow(NODES)
        config = await self._wait_for_shares(NODES)
        await self._ctl("leave", "1")
        migration = f"the migration to configuration {config + 1} to finish"
        await self._wait(migration, partial(has_settled, config + 1))
        unavailable = max(unavailable, load.probes.longest(began))
        self._log("group 1 has left and holds no shards")
        await self._wait_for_passes()
        await self._cluster.kill_all()
        self._log("kill -9 of all processes at the same time")
        await self._cluster.start()
        self._log("the cluster has restarted and is ready")
        await self._wait_for_passes()
        return outage, unavailable

    async def _kill_leader(self) -> float:
        """Kill and later restart the leader of group 1, and return the downtime in seconds."""
        node, group = await self._wait("group 1 to elect a leader", partial(leader_of, 1))
        shards = frozenset(shard.shard for shard in group.shards if shard.phase == "serving")
        killed, probes = asyncio.get_running_loop().time(), self._load.probes
        self._cluster.kill(node)
        self._log(f"kill -9 of {node}, the leader of group 1")

        def is_served(_: Statuses) -> bool:
            return shards <= {shard for shard, started, _ in probes.done if started > killed}

        await self._wait("failover to complete", is_served)
        outage = probes.longest(killed, shards)
        self._log(f"all shards of group 1 are available again after {outage:.2f} s")
        await self._wait_for_passes()
        await self._cluster.restart(node)
        await self._wait(f"{node} to catch up", partial(has_caught_up, node))
        self._log(f"{node} has restarted and caught up")
        return outage

    async def _verify(self, store: AsyncStore, load: Workload) -> int:
        """Verify all files and the counter log, and return the number of appends."""
        waiting = iter(load.files.contents.items())
        await asyncio.gather(*(check_files(store, load.files, waiting) for _ in range(WRITERS)))
        log = await retry_until_answered(partial(store.get, COUNTER), reads=True) or b""
        return check_counter(log, load.appended, load.appends_unknown)

    async def _ctl(self, *arguments: str) -> None:
        """Run a `shardkv ctl` command as a subprocess, retrying on timeout."""
        self._log(f"shardkv ctl {' '.join(arguments)}")
        endpoints = ",".join(self._cluster.file.endpoints)
        deadline = time.monotonic() + STEP_SECONDS
        while True:
            process = await _shardkv("ctl", *arguments, "--endpoints", endpoints, "--timeout", "60",
                                     stdout=asyncio.subprocess.DEVNULL)  # fmt: skip
            status = await process.wait()
            if status == 0:
                return
            if status != Exit.UNKNOWN or time.monotonic() > deadline:
                raise DemoFailed(f"`shardkv ctl {' '.join(arguments)}` failed")
            self._log("... timed out; retrying, which is safe")

    async def _wait_for_shares(self, size: int) -> int:
        """Wait until `size` nodes hold even shares, and return the configuration's number."""
        seen = await self._wait(
            f"{size} nodes to hold even shares", lambda seen: seen if is_even(size, seen) else None
        )
        shares = ", ".join(f"{node} {n}" for node, n in sorted(shards_by_node(seen).items()))
        self._log(f"every node has its share of the {SHARDS} shards' replicas: {shares}")
        return newest_config(seen)

    async def _wait_for_passes(self) -> None:
        """Wait until the current pass over the files completes."""
        before = self._load.files.passes
        await self._wait("another pass", lambda _: self._load.files.passes > before)

    async def _wait[T](self, what: str, check: Callable[[Statuses], T | None]) -> T:
        """Poll the nodes until `check` returns a truthy result for their statuses."""
        began = reported_at = time.monotonic()
        while not (found := check(await self._operator.observe())):
            self._load.check()
            now = time.monotonic()
            if now - began > STEP_SECONDS:
                raise DemoFailed(f"timed out after {STEP_SECONDS:g} s waiting for {what}")
            if now - reported_at > QUIET_SECONDS:
                reported_at = now
                self._log(f"... waiting for {what}")
            await asyncio.sleep(POLL_SECONDS)
        return found

    def _log(self, line: str) -> None:
        self._report(f"[{time.monotonic() - self._began:5.1f} s] {line}")


def has_caught_up(node: str, seen: Statuses) -> bool:
    """Return whether a node's replicas are all within 100 entries of the commit index."""
    status = seen[node]
    if status is None or not status.replicas:
        return False
    for replica in status.replicas:
        found = leader_of(replica.gid, seen)
        if found is None or replica.stopped or replica.applied < found[1].commit - 100:
            return False
    return True


def has_settled(config: int, seen: Statuses) -> bool:
    """Return whether every group has finished migrating to `config` and all shards are served."""
    groups = [leader_of(gid, seen) for gid in groups_of(seen) if gid != CONTROLLER]
    if not all(found and found[1].config_number >= config for found in groups):
        return False
    return [shard.phase for group in _leaders(seen) for shard in group.shards] == [
        "serving"
    ] * SHARDS


def is_even(size: int, seen: Statuses) -> bool:
    """Return whether `size` nodes hold even shares of the shards, and no shard is migrating."""
    shares = shards_by_node(seen)
    return (
        has_settled(newest_config(seen), seen)
        and len(shares) == size
        and max(shares.values()) * size <= PEAK_MAX * shares.total()
    )


def shards_by_node(seen: Statuses) -> Counter[str]:
    """Return the number of shards in the groups in which each node votes."""
    return Counter(
        voter.node for group in _leaders(seen) for voter in group.voters for _ in group.shards
    )


def newest_config(seen: Statuses) -> int:
    """Return the number of the newest configuration that a group has applied."""
    return max((group.config_number for group in _leaders(seen)), default=0)


def _leaders(seen: Statuses) -> list[ReplicaStatus]:
    return [group for _, group in leaders_of(seen) if group.gid != CONTROLLER]


async def check_files(
    store: AsyncStore, files: Files, waiting: Iterator[tuple[bytes, bytes]]
) -> None:
    """Check that each file has the right contents and the version that its last write returned.

    A write that was applied twice would have increased the version.

    Raises:
        DemoFailed: A file does not match. The message names it.
    """
    for key, data in waiting:
        row = await retry_until_answered(partial(store.get_row, key), reads=True)
        if row.value != data:
            raise DemoFailed(f"{os.fsdecode(key)} does not contain the bytes that were written")
        acknowledged = files.versions.get(key, 0)
        if row.version < acknowledged or (row.version > acknowledged and key not in files.unknown):
            raise DemoFailed(
                f"{os.fsdecode(key)} is at version {row.version}, but its last write returned "
                f"version {acknowledged}"
            )


def check_counter(log: bytes, appended: list[int], unknown: set[tuple[int, int]]) -> int:
    """Check that each client's lines appear exactly once and in order.

    A line whose append had an unknown outcome may be missing.

    Returns:
        The number of lines.

    Raises:
        DemoFailed: A line is missing, duplicated or out of order. The message names the first.
    """
    lines = [tuple(map(int, line.split())) for line in log.splitlines()]
    for number, last in enumerate(appended):
        own_lines = [line for client, line in lines if client == number]
        expected = [n for n in range(1, last + 1) if n in own_lines or (number, n) not in unknown]
        if own_lines != expected:
            at = next(
                (i for i, (a, b) in enumerate(zip(own_lines, expected, strict=False)) if a != b),
                min(len(own_lines), len(expected)),
            )
            raise DemoFailed(
                f"client {number}: append {at + 1} of the counter log is "
                f"{own_lines[at] if at < len(own_lines) else 'missing'}, not "
                f"{expected[at] if at < len(expected) else 'absent'}"
            )
    return len(lines)


def run(*, base_port: int, keep: Path | None, report: Callable[[str], None]) -> int:
    """Run the demo and return the exit status, which is 0 only if every check passed."""
    if keep is not None and file_checks.is_dir(keep) and any(keep.iterdir()):
        report(f"FAILED: {keep} is not empty; the demo needs an empty directory for a new cluster")
        return 1
    directory = (keep or Path(tempfile.mkdtemp(prefix="shardkv-demo-"))).absolute()
    outcome = "kept" if keep else "deleted at the end"
    report(f"{NODES} nodes in {directory}: up to {DISK_BYTES_MAX / 1e9:g} GB, {outcome}")
    disk = shutil.disk_usage(
        next(one for one in (directory, *directory.parents) if file_checks.exists(one))
    )
    if disk.free < DISK_BYTES_MAX + disk.total / 20:  # Nodes reject writes below 5% free space.
        report(
            f"FAILED: only {disk.free / 1e9:.1f} GB of disk space is free; choose another "
            "location with --keep DIR"
        )
        if keep is None:
            directory.rmdir()
        return 1
    # Turn these signals into KeyboardInterrupt so that the nodes do not outlive this process. A
    # shell's `&` starts it with SIGINT ignored, and `nohup` with SIGHUP ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: signal.raise_signal(signal.SIGINT))
    keep_data = True
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            status = runner.run(_run(directory, base_port, report))
        was_initialized = file_checks.exists(directory / cluster_file.NAME)
        keep_data = keep is not None or (status != 0 and was_initialized)
    except KeyboardInterrupt:  # An interrupted run leaves nothing to investigate.
        keep_data = keep is not None
        raise
    finally:
        if keep_data:
            report(f"data and logs are kept in {directory}: {_disk_usage(directory) / 1e9:.1f} GB")
        else:
            shutil.rmtree(directory)
    return status


def _disk_usage(directory: Path) -> int:
    """Return the disk usage of a directory tree. A file with several hard links counts once."""
    files = [path.lstat() for path in directory.rglob("*")]
    return sum({file.st_ino: file.st_blocks * 512 for file in files}.values())


async def _run(directory: Path, base_port: int, report: Callable[[str], None]) -> int:
    cluster = Cluster(directory, base_port)
    try:
        await Demo(cluster, report).run()
        status = await cluster.stop()
        if status != 0:
            raise DemoFailed(f"`shardkv up` exited with status {status}")
    except (DemoFailed, ShardKVError) as error:
        report(f"FAILED: {error}")
        return 1
    finally:
        await cluster.kill_all()
    return 0


@cli_command("shardkv demo --keep ./demo-data")
@click.option("--base-port", type=BoundedInt(1024, 65000), default=7900, show_default=True)
@click.option(
    "--keep",
    type=click.Path(path_type=Path),
    help="Store the data in this directory and keep it afterward.",
)
def demo(base_port: int, keep: Path | None) -> int:
    """Run a fault tolerance demo on a local cluster and verify the data afterward.

    The cluster grows from 3 nodes to 4 and then to 6, and each new node takes its share of the
    data. The demo kills a leader with kill -9, and later kills every process to imitate a power
    failure. Meanwhile, it repeatedly writes every source file of Python's standard library, and
    several clients append to a shared counter log.

    Exits with status 0 only if no write was lost or duplicated.
    """
    node_environment()  # Reject unusable settings before anything is created.
    return run(base_port=base_port, keep=keep, report=click.echo)
