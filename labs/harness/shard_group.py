"""Groups of lab servers and client endpoints, for the testers of the sharding labs.

A server is shut down in the same order as in the Go tester: its own endpoints are disabled, its RPC
server is deleted, its storage is detached, and only then is it killed. A drive crash is a power
failure. This is stricter than the labs' persister, because unsynced writes are lost.
"""

from collections.abc import Awaitable, Iterator, Mapping, Sequence
from random import Random
from typing import Protocol

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabNetwork, LabServer
from labrpc.transport import Address
from labs.harness.edition import LabFailure
from labs.server.node import DATA, LOG, LabNode, Watcher
from raft.types import GroupId
from simulator.checkers import RaftInvariants


class Serving(Protocol):
    """A running lab server."""

    @property
    def server(self) -> LabServer: ...

    @property
    def node(self) -> LabNode: ...

    def leads(self) -> bool: ...

    def kill(self) -> None: ...


class Ends(Mapping[Address, LabEnd]):
    """One process's endpoints by server name, each created on first use.

    Args:
        owner: The name of the process, which must be unique within the run.
        known: The servers whose endpoints are created up front, in this order.
    """

    def __init__(self, network: LabNetwork, owner: str, known: Sequence[Address] = ()) -> None:
        self._network, self._owner = network, owner
        self._ends: dict[Address, LabEnd] = {}
        self._connected = True
        for name in known:
            self._make(name)

    def __getitem__(self, name: Address) -> LabEnd:
        return self._ends.get(name) or self._make(name)

    def __iter__(self) -> Iterator[Address]:
        return iter(self._ends)

    def __len__(self) -> int:
        return len(self._ends)

    def connect(self) -> None:
        """Enable this process's outgoing RPCs."""
        self._enable_all(True)

    def disconnect(self) -> None:
        """Disable this process's outgoing RPCs, including on endpoints that are created later."""
        self._enable_all(False)

    def disable(self, names: Sequence[Address]) -> None:
        for name in names:
            self._network.enable(self[name].name, False)

    def delete(self) -> None:
        """Delete the endpoints of a process that has exited permanently."""
        for end in self._ends.values():
            self._network.delete_end(end.name)

    def _enable_all(self, enabled: bool) -> None:
        self._connected = enabled
        for end in self._ends.values():
            self._network.enable(end.name, enabled)

    def _make(self, name: Address) -> LabEnd:
        end = self._ends[name] = self._network.make_end(f"{self._owner}->{name}")
        self._network.connect(end.name, name)
        self._network.enable(end.name, self._connected)
        return end


class StartServer[S: Serving](Protocol):
    """Starts server `me` of a group from the contents of its drive."""

    def __call__(
        self, ends: Ends, me: int, drive: SimDrive, rng: Random, watcher: Watcher
    ) -> Awaitable[S]: ...


class Group[S: Serving]:
    """The servers of one group, and their drives, which survive restarts.

    Args:
        names: The names of the servers.
        start: Starts one server.
        cut_off: Servers outside the group that a shut-down server can no longer call. It can still
            reach any others, so it must stop sending by itself.
        birth: Distinguishes successive groups that reuse the same server names.
    """

    def __init__(
        self,
        network: LabNetwork,
        chance: RngStreams,
        gid: GroupId,
        names: Sequence[Address],
        start: StartServer[S],
        *,
        cut_off: Sequence[Address] = (),
        birth: int = 0,
    ) -> None:
        self.gid, self.names = gid, list(names)
        self.servers: list[S | None] = [None] * len(names)
        self.invariants = RaftInvariants(gid)
        self._network, self._chance = network, chance
        self._start, self._cut_off = start, list(cut_off)
        self._drives = [SimDrive(chance.rng(f"drive/{name}/{birth}")) for name in names]
        self._ends: list[Ends | None] = [None] * len(names)
        self._birth, self._incarnations = birth, [0] * len(names)
        for name, drive in zip(names, self._drives, strict=True):
            self.invariants.watch_drive(name, drive, log=LOG, data=DATA)

    async def start(self) -> None:
        """Start every server that is not running."""
        for i, server in enumerate(self.servers):
            if server is None:
                await self.start_server(i)

    async def start_server(self, i: int) -> None:
        """Start a server from the contents of its drive, and connect it immediately."""
        assert self.servers[i] is None, f"{self.names[i]} is already running"
        self._incarnations[i] += 1
        incarnation = f"{self.names[i]}.{self._birth}.{self._incarnations[i]}"
        ends = self._ends[i] = Ends(self._network, incarnation, self.names)
        server = await self._start(
            ends, i, self._drives[i], self._chance.rng(f"server/{incarnation}"), self.invariants
        )
        self.servers[i] = server
        self._network.add_server(self.names[i], server.server)

    def shutdown(self) -> None:
        """Shut down every running server."""
        for i in range(len(self.servers)):
            self.shutdown_server(i)

    def shutdown_server(self, i: int) -> None:
        server, ends = self.servers[i], self._ends[i]
        if server is None or ends is None:
            return
        self._must_be_sound(server)
        ends.disable([*self.names, *self._cut_off])
        self._network.delete_server(self.names[i])
        self._drives[i].crash()
        server.kill()
        self.servers[i] = self._ends[i] = None

    def _must_be_sound(self, server: S) -> None:
        """Fail the test if the replica has stopped itself because of a violated invariant."""
        because = server.node.host.replicas[self.gid].stop_reason
        if because is not None:
            raise LabFailure(f"{server.node.name} has stopped: {because}")

    def running(self) -> list[S]:
        return [server for server in self.servers if server is not None]

    def leader(self) -> int:
        """Return the server that claims to be leader.

        Raises:
            LabFailure: No server does.
        """
        for i, server in enumerate(self.servers):
            if server is not None and server.leads():
                return i
        raise LabFailure(f"group {self.gid} has no leader")


def shuffled(rng: Random, names: Sequence[Address]) -> list[Address]:
    """Return the server names in a random order for one clerk."""
    order = list(names)
    rng.shuffle(order)
    return order
