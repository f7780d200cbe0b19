"""The servers of one group on the lab network, and the tester's operations on them.

A server is shut down in the same order as in the labs: its endpoints are disabled, its RPC server
is deleted, its storage is detached (where the labs copy the persister), and only then is it killed.
Storage is a simulated drive and a shutdown is a power failure. This is stricter than the labs'
persister, because unsynced writes are lost. A restarted server gets new outgoing endpoints and
starts disconnected.
"""

from collections.abc import Awaitable, Sequence
from random import Random
from typing import Protocol

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabNetwork, LabServer
from labs.harness.cluster_tracer import ClusterTracer
from labs.harness.edition import LabFailure
from labs.harness.storm_guard import StormGuard
from labs.server.node import DATA, GID, LOG, Watcher
from simulator.checkers import RaftInvariants


class ReplicatedServer(Protocol):
    """The interface that a tester needs from a server."""

    @property
    def server(self) -> LabServer: ...

    def get_state(self) -> tuple[int, bool]:
        """Return the current term and whether this server believes it is the leader."""
        ...

    def persist_bytes(self) -> int: ...

    def snapshot_bytes(self) -> int: ...

    def kill(self) -> None: ...


class Make[S: ReplicatedServer](Protocol):
    """Starts server `me`, an index into `peers`, from the contents of its drive."""

    def __call__(
        self,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        rng: Random,
        *,
        maxraftstate: int,
        watcher: Watcher | None,
    ) -> Awaitable[S]: ...


class ServerGroup[S: ReplicatedServer]:
    """The servers named `s0` to `s<count - 1>` on the network. `start_all` creates them.

    Args:
        make: Starts one server.
        chance: The source of randomness for drives and servers.
    """

    def __init__(
        self,
        make: Make[S],
        count: int,
        network: LabNetwork,
        chance: RngStreams,
        *,
        maxraftstate: int,
    ) -> None:
        self.count = count
        self.names = [f"s{i}" for i in range(count)]
        self.servers: list[S | None] = [None] * count
        StormGuard(network)
        self._witness = ClusterTracer(network, self.servers)
        self.invariants = RaftInvariants(GID)
        self._make, self._maxraftstate = make, maxraftstate
        self._network, self._chance = network, chance
        self._drives = [SimDrive(chance.rng(f"drive/{i}")) for i in range(count)]
        self._incarnations = [0] * count
        self._ends: list[list[str]] = [[] for _ in range(count)]
        for name, drive in zip(self.names, self._drives, strict=True):
            self.invariants.watch_drive(name, drive, log=LOG, data=DATA)

    # Starting and stopping

    async def start(self, i: int) -> None:
        """Start a server from its storage. It stays disconnected."""
        self.shutdown(i)
        self._incarnations[i] += 1
        ends = []
        self._ends[i] = []
        for target in self.names:
            name = f"{self.names[i]}.{self._incarnations[i]}->{target}"
            ends.append(self._network.make_end(name))
            self._network.connect(name, target)
            self._ends[i].append(name)
        server = self.servers[i] = await self._make(
            ends,
            i,
            self._drives[i],
            self._chance.rng(f"server/{i}/{self._incarnations[i]}"),
            maxraftstate=self._maxraftstate,
            watcher=self.invariants,
        )
        self._witness.started(i, server)
        self._network.add_server(self.names[i], server.server)

    def shutdown(self, i: int) -> None:
        """Stop a server immediately. Its unsynced writes are lost."""
        server = self.servers[i]
        if server is None:
            return
        self.isolate(i)
        self._network.delete_server(self.names[i])
        self._drives[i].crash()
        server.kill()
        self.servers[i] = None
        self._witness.crashed(i)

    async def start_all(self) -> None:
        """Start and connect every server."""
        for i in range(self.count):
            await self.start(i)
        self.connect_all()

    def shutdown_all(self) -> None:
        for i in range(self.count):
            self.shutdown(i)

    def end(self) -> None:
        """Stop recording and shut down all servers at the end of a run."""
        self._witness.ends()
        self.shutdown_all()

    def alive(self) -> list[S]:
        return [server for server in self.servers if server is not None]

    def server(self, i: int) -> S:
        """Return server `i`, which must be up."""
        server = self.servers[i]
        if server is None:
            raise LabFailure(f"server {i} is down")
        return server

    # Links

    def connect_all(self) -> None:
        for i in range(self.count):
            for j in range(self.count):
                self._enable(i, j, True)

    def isolate(self, i: int) -> None:
        """Disable every link to and from `i`."""
        for j in range(self.count):
            self._enable(i, j, False)
            self._enable(j, i, False)

    def reconnect(self, i: int) -> None:
        """Enable every link between `i` and the others."""
        for j in range(self.count):
            self._enable(i, j, True)
            self._enable(j, i, True)

    def partition(self, one: Sequence[int], other: Sequence[int]) -> None:
        """Cut the links between the two sides, and restore those within each side."""
        for side, far in ((one, other), (other, one)):
            for i in side:
                for j in far:
                    self._enable(i, j, False)
                for j in side:
                    self._enable(i, j, True)

    def make_partition(self, leader: int) -> tuple[list[int], list[int]]:
        """Return a majority without the leader, and a minority with the leader last."""
        others = [i for i in range(self.count) if i != leader]
        majority = self.count // 2 + 1
        return others[:majority], [*others[majority:], leader]

    def _enable(self, i: int, j: int, enabled: bool) -> None:
        self._witness.link(i, j, enabled)
        if self._ends[i]:
            self._network.enable(self._ends[i][j], enabled)

    # Inspection

    def leader(self) -> int | None:
        """Return the first server that claims to be leader, or None."""
        for i, server in enumerate(self.servers):
            if server is not None and server.get_state()[1]:
                return i
        return None

    @property
    def rpc_total(self) -> int:
        """The number of RPCs delivered to the running servers."""
        return sum(
            self._network.count(name)
            for name, server in zip(self.names, self.servers, strict=True)
            if server is not None
        )

    def log_size(self) -> int:
        """Return the size of the largest Raft state of any server, in bytes."""
        return max(server.persist_bytes() for server in self.alive())

    def snapshot_size(self) -> int:
        """Return the size of the largest snapshot of any server, in bytes."""
        return max(server.snapshot_bytes() for server in self.alive())
