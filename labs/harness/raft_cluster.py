"""The tester for the Raft lab: servers on the lab network, faults and checks.

A server is crashed in the same order as in the Go tester: its endpoints are disabled, its RPC
server is deleted, its storage is detached (where the labs copy the persister), and only then is it
killed. Storage is a simulated drive and a crash is a power failure. This is stricter than the labs'
persister, because unsynced writes are lost.

Every apply is checked: all servers must apply the same command at each index, in order. Each
command must also be applied only once between restarts, which the official tests check only when
snapshots are enabled. `_SnapshotReader` is stricter still.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from random import Random
from typing import Final, Protocol

import msgpack

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import CallFaults, LabEnd, LabNetwork, LabServer
from labs.harness.cluster_tracer import ClusterTracer, route_of
from labs.harness.edition import Edition, LabFailure, Tester
from labs.harness.run_stats import note_operations
from labs.harness.storm_guard import StormGuard
from labs.harness.value_diff import format_difference
from labs.raft import DATA, GID, LOG, ApplyMsg, ApplyQueue, Command, Raft, Started, Watcher
from simulator.checkers import RaftInvariants

ELECTION_SECONDS: Final = 1.0
"""The unit of the tests' sleeps (RaftElectionTimeout in Go)."""
SNAPSHOT_INTERVAL: Final = 10
LOG_BYTES_MAX: Final = 2000


class RaftServer(Protocol):
    """The interface that the tester needs from a server. `labs.raft.Raft` documents each method."""

    @property
    def server(self) -> LabServer: ...

    def start(self, command: Command) -> Started: ...

    def get_state(self) -> tuple[int, bool]: ...

    def snapshot(self, index: int, data: bytes) -> None: ...

    def read_snapshot(self) -> tuple[int, bytes]: ...

    def persist_bytes(self) -> int: ...

    def kill(self) -> None: ...


class MakeRaft(Protocol):
    """The signature of `labs.raft.Raft.make`."""

    def __call__(
        self,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        apply_queue: ApplyQueue,
        rng: Random,
        *,
        watcher: Watcher | None = None,
    ) -> Awaitable[RaftServer]: ...


class RaftCluster(Tester):
    """The Go tester's `config`: an async context manager that starts the servers.

    Args:
        count: The number of servers.
        seed: The seed for all randomness in the run.
        edition: The edition to follow where the testers differ.
        reliable: Whether the network is reliable.
        snapshots: Whether the service takes snapshots.
        make: Starts a server, by default the project's own. The Raft invariants can be checked only
            on that one, but the tester's own checks apply to any server.
    """

    def __init__(
        self,
        count: int,
        *,
        seed: str,
        edition: Edition,
        reliable: bool,
        snapshots: bool,
        make: MakeRaft = Raft.make,
    ) -> None:
        super().__init__()
        self.count, self.edition = count, edition
        self.rng = RngStreams(seed).rng("tester")
        self.servers: list[RaftServer | None] = [None] * count
        self.connected = [False] * count
        self.index_max = 0  # the highest index that any server has applied
        self._chance = RngStreams(seed)
        self._snapshots, self._make = snapshots, make
        self._network = LabNetwork(self._chance.rng("network"))
        self._network.reliable = reliable
        self._network.long_delays = True
        self.drives = [SimDrive(self._chance.rng(f"drive/{i}")) for i in range(count)]
        self._readers: list[_Reader] = []
        self._reading: list[asyncio.Task[None] | None] = [None] * count
        self._incarnations = [0] * count
        self._left_bytes = [0] * count  # Raft state size of each crashed server
        self._ends: list[list[str]] = [[] for _ in range(count)]
        StormGuard(self._network)
        self._witness = ClusterTracer(self._network, self.servers)
        self.invariants = RaftInvariants(GID)
        for i, drive in enumerate(self.drives):
            self.invariants.watch_drive(f"s{i}", drive, log=LOG, data=DATA)
            self._readers.append(self._new_reader(i))
        self.logs: list[dict[int, Command]] = [reader.log for reader in self._readers]

    async def __aenter__(self) -> "RaftCluster":
        for i in range(self.count):
            await self.start(i)
        for i in range(self.count):
            self.connect(i)
        return self

    async def _end(self) -> None:
        self._witness.ends()
        for i in range(self.count):
            self.crash(i)
        self._network.cleanup()
        note_operations(self.index_max)
        self.invariants.finish()

    # Servers

    def crash(self, i: int) -> None:
        """Stop a server immediately. Its unsynced writes are lost."""
        self.disconnect(i)
        server = self.servers[i]
        if server is None:
            return
        self._left_bytes[i] = server.persist_bytes()
        self._network.delete_server(i)
        self.drives[i].crash()
        server.kill()
        self.servers[i] = None
        self._witness.crashed(i)
        reading = self._reading[i]
        if reading is not None:
            reading.cancel()

    async def start(self, i: int) -> None:
        """Start a server from its storage, crashing it first if needed. It stays disconnected."""
        self.crash(i)
        self._incarnations[i] += 1
        ends = []
        self._ends[i] = []
        for j in range(self.count):
            name = f"{i}.{self._incarnations[i]}->{j}"
            ends.append(self._network.make_end(name))
            self._network.connect(name, j)
            self._ends[i].append(name)
        queue: ApplyQueue = asyncio.Queue(maxsize=1)
        server = await self._make(
            ends,
            i,
            self.drives[i],
            queue,
            self._chance.rng(f"raft/{i}/{self._incarnations[i]}"),
            watcher=self.invariants,
        )
        reader = self._readers[i]
        if self.edition is Edition.E2025 or self._snapshots:
            reader = self._readers[i] = self._new_reader(i)
            self.logs[i] = reader.log
        reader.begin(server)
        reading = self._reading[i] = self._loop.create_task(reader.read(queue))
        reading.add_done_callback(_fail_the_run)
        self.servers[i] = server
        self._witness.started(i, server)
        self._network.add_server(i, server.server)

    async def restart(self, i: int) -> None:
        """Restart a server. The 2024 tester connects only it, and the 2025 tester connects all."""
        await self.start(i)
        if self.edition is Edition.E2025:
            for j in range(self.count):
                if self.servers[j] is not None:
                    self.connect(j)
        else:
            self.connect(i)

    async def restart_all(self) -> None:
        for i in range(self.count):
            self.crash(i)
        for i in range(self.count):
            await self.start(i)
        for i in range(self.count):
            self.connect(i)

    def alive(self) -> list[RaftServer]:
        return [server for server in self.servers if server is not None]

    def server(self, i: int) -> RaftServer:
        """Return server `i`, which must be up."""
        server = self.servers[i]
        if server is None:
            raise LabFailure(f"server {i} is down")
        return server

    # The network

    def connect(self, i: int) -> None:
        """Enable the links between `i` and every server that is connected."""
        self.connected[i] = True
        for j in range(self.count):
            if self.connected[j]:
                self._enable(i, j, True)
                self._enable(j, i, True)

    def disconnect(self, i: int) -> None:
        """Disable every link to and from `i`."""
        self.connected[i] = False
        for j in range(self.count):
            self._enable(i, j, False)
            self._enable(j, i, False)

    def partition(self, side: Sequence[int]) -> None:
        """Partition `side` from the other servers. Each side stays fully connected internally."""
        for i in range(self.count):
            self.connected[i] = self.servers[i] is not None
            for j in range(self.count):
                self._enable(i, j, (i in side) == (j in side))

    def _enable(self, i: int, j: int, enabled: bool) -> None:
        self._witness.link(i, j, enabled)
        if self._ends[i]:
            self._network.enable(self._ends[i][j], enabled)

    def set_reliable(self, reliable: bool) -> None:
        self._network.reliable = reliable

    def set_long_reordering(self, long_reordering: bool) -> None:
        self._network.long_reordering = long_reordering

    def set_call_faults(self, call_faults: Callable[[int, bool], CallFaults] | None) -> None:
        """Override how the lab network delays and duplicates RPCs.

        Args:
            call_faults: Chooses an RPC's faults from the caller's number and whether it leads. None
                restores the default behavior.
        """
        if call_faults is None:
            self._network.call_faults = None
            return

        def faults_of(end: Hashable, method: str) -> CallFaults:
            way = route_of(end)
            server = None if way is None else self.servers[way[0]]
            if way is None or server is None:
                return CallFaults()
            return call_faults(way[0], server.get_state()[1])

        self._network.call_faults = faults_of

    @property
    def rpc_total(self) -> int:
        """The number of RPCs delivered to the running servers, counted as in the Go tester."""
        return sum(self._network.count(i) for i in range(self.count))

    @property
    def bytes_total(self) -> int:
        return self._network.total_bytes

    def log_size(self) -> int:
        """Return the largest Raft state of any server in bytes, including crashed servers."""
        return max(
            self._left_bytes[i] if server is None else server.persist_bytes()
            for i, server in enumerate(self.servers)
        )

    # Checks used by the tests

    async def check_one_leader(self) -> int:
        """Return the leader of the highest term.

        Fail if there is no leader for about 5 s, or if a term has two leaders.
        """
        for _ in range(10):
            await asyncio.sleep((450 + self.rng.randrange(100)) / 1000)
            leaders: dict[int, list[int]] = {}
            for i, server in enumerate(self.servers):
                if server is not None and self.connected[i]:
                    term, leads = server.get_state()
                    if leads:
                        leaders.setdefault(term, []).append(i)
            for term, found in leaders.items():
                if len(found) > 1:
                    raise LabFailure(f"servers {_and(found)} both lead term {term}")
            if leaders:
                return leaders[max(leaders)][0]
        raise LabFailure("expected one leader, got none")

    def check_no_leader(self) -> None:
        for i, server in enumerate(self.servers):
            if server is not None and self.connected[i] and server.get_state()[1]:
                raise LabFailure(
                    f"expected no leader among connected servers, but {i} claims to be leader"
                )

    def check_terms(self) -> int:
        """Return the current term, on which all connected servers must agree."""
        terms = {
            i: server.get_state()[0]
            for i, server in enumerate(self.servers)
            if server is not None and self.connected[i]
        }
        if len(set(terms.values())) != 1:
            raise LabFailure(f"servers disagree on the term: {terms}")
        return next(iter(terms.values()))

    def n_committed(self, index: int) -> tuple[int, Command]:
        """Return how many servers have applied a command at `index`, and that command."""
        count, command = 0, None
        for i, log in enumerate(self.logs):
            if index in log:
                if count > 0 and log[index] != command:
                    one, other = format_difference(log[index], command)
                    raise LabFailure(f"index {index} is {one} at server {i} and {other} elsewhere")
                count, command = count + 1, log[index]
        return count, command

    async def wait(self, index: int, count: int, start_term: int) -> Command | None:
        """Wait for `count` servers to apply `index`, and return the command.

        Return None if a server's term exceeds `start_term`, unless that is -1. Fail after about 30
        s.
        """
        pause = 0.01
        for _ in range(30):
            if self.n_committed(index)[0] >= count:
                break
            await asyncio.sleep(pause)
            if pause < 1.0:
                pause *= 2
            if start_term > -1 and any(
                server.get_state()[0] > start_term for server in self.alive()
            ):
                return None
        committed, command = self.n_committed(index)
        if committed < count:
            raise LabFailure(f"only {committed} decided for index {index}; wanted {count}")
        return command

    async def one(self, command: Command, expected: int, *, retry: bool) -> int:
        """Reach agreement on a command among at least `expected` servers, and return its index.

        Without `retry`, the first leader must commit it within 2 s. With `retry`, any leader must
        commit it within 10 s, and a resubmitted command may appear in the log twice.
        """
        until = self._loop.time() + 10.0
        starts, last = 0, -1
        while self._loop.time() < until:
            index = -1
            for _ in range(self.count):
                starts = (starts + 1) % self.count
                server = self.servers[starts]
                if server is not None and self.connected[starts]:
                    started = server.start(command)
                    if started.is_leader:
                        index = started.at
                        break
            if index == -1:
                await asyncio.sleep(0.05)
                continue
            patience = self._loop.time() + 2.0
            while self._loop.time() < patience:
                committed, found = self.n_committed(index)
                if committed >= expected and found == command:
                    return index
                await asyncio.sleep(0.02)
            if not retry:
                description = self._describe_applied(index)
                raise LabFailure(f"one({command!r:.40}) failed to reach agreement: {description}")
            last = index
        description = self._describe_applied(last)
        raise LabFailure(
            f"one({command!r:.40}) failed to reach agreement within 10 s: {description}"
        )

    def _describe_applied(self, index: int) -> str:
        """Describe what was applied at the index where the last leader placed a command."""
        if index < 0:
            return "no connected server is the leader"
        committed, found = self.n_committed(index)
        if not committed:
            return f"no server has applied index {index}"
        return (
            f"{committed} of {self.count} servers have applied index {index}, with command "
            f"{found!r:.40}"
        )

    # Readers

    def applied(self, i: int, index: int, command: Command) -> None:
        """Record that server `i` applied a command, or a snapshot if `command` is None."""
        self._witness.applied(i, index, command)

    def _new_reader(self, i: int) -> "_Reader":
        return _SnapshotReader(self, i) if self._snapshots else _Reader(self, i)


def _and(servers: Sequence[int]) -> str:
    return " and ".join(map(str, servers))


def _fail_the_run(reading: "asyncio.Task[None]") -> None:
    """Re-raise a reader's failure in the loop, which fails the run immediately."""
    if not reading.cancelled():
        reading.result()


class _Reader:
    """Reads and checks the commands that one server applies.

    In the 2024 edition, it survives restarts and compares reapplied commands with the earlier ones.
    In the 2025 edition, every restart starts with an empty record.
    """

    def __init__(self, cluster: RaftCluster, i: int) -> None:
        self.cluster, self.i = cluster, i
        self.log: dict[int, Command] = {}
        self.last_applied = 0

    def begin(self, server: RaftServer) -> None:
        """Reset the reader for a server that is starting."""
        self.last_applied = 0

    async def read(self, queue: ApplyQueue) -> None:
        while (message := await queue.get()) is not None:
            self.take(message)

    def take(self, message: ApplyMsg) -> None:
        if message.command_valid:
            if message.command_index <= self.last_applied:
                raise LabFailure(
                    f"server {self.i} applied index {message.command_index} after index "
                    f"{self.last_applied}: each command must be applied only once between "
                    "restarts"
                )
            self.record(message)
            self.last_applied = message.command_index

    def record(self, message: ApplyMsg) -> None:
        index, command = message.command_index, message.command
        for j, log in enumerate(self.cluster.logs):
            if index in log and log[index] != command:
                mine, theirs = format_difference(command, log[index])
                raise LabFailure(
                    f"index {index} is {mine} at server {self.i} and {theirs} at server {j}"
                )
        if index > 1 and index - 1 not in self.log:
            raise LabFailure(
                f"server {self.i} applied index {index} without applying index {index - 1}"
            )
        self.log[index] = command
        self.cluster.applied(self.i, index, command)
        self.cluster.index_max = max(self.cluster.index_max, index)


class _SnapshotReader(_Reader):
    """A service that takes a snapshot whenever (index + 1) % 10 == 0.

    Each command must directly follow the previous one. A snapshot replaces the record without a
    check that it is newer, so a stale snapshot makes the next command fail.
    """

    def __init__(self, cluster: RaftCluster, i: int) -> None:
        super().__init__(cluster, i)
        self.server: RaftServer | None = None

    def begin(self, server: RaftServer) -> None:
        self.server = server
        index, snapshot = server.read_snapshot()
        if snapshot:
            self.ingest(snapshot, index)

    def take(self, message: ApplyMsg) -> None:
        if message.snapshot_valid:
            self.ingest(message.snapshot, message.snapshot_index)
        elif message.command_valid:
            if message.command_index != self.last_applied + 1:
                raise LabFailure(
                    f"server {self.i} applied index {message.command_index} after index "
                    f"{self.last_applied}; expected index {self.last_applied + 1}"
                )
            self.record(message)
            self.last_applied = message.command_index
            if (message.command_index + 1) % SNAPSHOT_INTERVAL == 0:
                commands: Sequence[Command] = [
                    self.log.get(index) for index in range(message.command_index + 1)
                ]
                assert self.server is not None
                snapshot = msgpack.packb((message.command_index, commands))
                self.server.snapshot(message.command_index, snapshot)

    def ingest(self, snapshot: bytes, index: int) -> None:
        included, commands = msgpack.unpackb(snapshot)
        if index != included:
            raise LabFailure(
                f"server {self.i}: the snapshot's last included index is {included}, but it "
                f"was delivered with index {index}"
            )
        self.log.clear()
        self.log.update((at, command) for at, command in enumerate(commands) if command is not None)
        self.cluster.applied(self.i, index, None)
        self.last_applied = index
