"""The 2024 shard controller lab (5A): Join, Leave, Move and Query on the production controller.

A server is a complete node whose only group is the controller. Its state machine, placement, client
and session rules come from `shardctrler/`. The lab's model differs in a few ways. Groups are lists
of server names, and a gid may rejoin with different servers. The production controller identifies a
group permanently by a UUID, which here is derived from the gid. The last group may leave, which a
production store rejects.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabServer
from labrpc.transport import Address, Transport
from labs.server.node import LabNode, Watcher
from labs.server.transport import LabTransport
from raft.core.config import RaftConfig
from raft.host.rsm import ReplicatedStateMachine
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.client import ControllerClient
from shardctrler.commands import JoiningGroup
from shardctrler.machine import ControllerMachine
from shardctrler.server import ControllerServer
from shardctrler.types import CONTROLLER, GroupMember, ShardConfig, ShardId

NSHARDS: Final = 10
KV_CONFIG: Final = RaftConfig(election_seconds_min=0.5, election_seconds_max=0.8)
"""The Raft settings of these labs: as in production, but with a shorter election timeout."""
EVER_SECONDS: Final = 3600.0
"""A timeout that is effectively infinite, since a lab clerk retries until it gets a reply."""


@dataclass(frozen=True)
class Config:
    """A configuration in the lab's format."""

    num: int
    shards: tuple[int, ...]
    """The gid of each shard's group, or 0 if it is unassigned."""
    groups: Mapping[int, tuple[str, ...]]
    """The server names of each group."""


class ShardCtrler:
    """One controller server. Create it with `start`."""

    def __init__(self, node: LabNode, rsm: ReplicatedStateMachine, transport: LabTransport) -> None:
        self.node, self.rsm = node, rsm
        self._transport = transport
        self._closing: asyncio.Future[None] | None = None
        self._server = ControllerServer(
            rsm, transport, client_address=lambda member: str(member.node)
        )
        self._server.start()

    @classmethod
    async def start(
        cls,
        ends: Mapping[Address, LabEnd],
        me: int,
        drive: SimDrive,
        rng: Random,
        *,
        watcher: Watcher | None = None,
    ) -> "ShardCtrler":
        """Start server `me`, an index into `ends`, from the contents of its drive.

        Args:
            ends: The endpoint for each server, by name and in order.
        """
        node = await LabNode.open(
            list(ends.values()),
            me,
            drive,
            rng,
            config=KV_CONFIG,
            names=list(ends),
            gid=CONTROLLER,
            uuid=uuid_of(CONTROLLER),
            watcher=watcher,
        )
        rsm = ReplicatedStateMachine(ControllerMachine(NSHARDS, last_may_leave=True))
        rsm.attach(await node.start(rsm))
        return cls(node, rsm, LabTransport(ends))

    @property
    def server(self) -> LabServer:
        """The RPC server for clerks and peers."""
        return LabServer({**self.node.handlers, **self._transport.handlers})

    def leads(self) -> bool:
        """Return whether this server believes it is the leader (the lab's `Raft().GetState()`)."""
        return self.rsm.is_leader and not self.node.dead

    def kill(self) -> None:
        """Stop sending, storing and responding."""
        if not self.node.dead:
            self.node.kill()
            self._closing = asyncio.ensure_future(self._server.close())


class Clerk:
    """A controller clerk that retries until it gets a reply.

    Args:
        ends: The endpoint for each controller server, by name.
    """

    def __init__(self, ends: Mapping[Address, LabEnd], rng: Random) -> None:
        self._client = controller_client(LabTransport(ends), list(ends), rng)

    async def query(self, num: int) -> Config:
        """Return configuration `num`, or the latest one if `num` is -1 or too large."""
        return shown(await self._client.query(num))

    async def join(self, servers: Mapping[int, Sequence[str]]) -> None:
        """Add groups, given the server names of each."""
        await self._client.join([joining(gid, names) for gid, names in servers.items()])

    async def leave(self, gids: Sequence[int]) -> None:
        await self._client.leave([GroupId(gid) for gid in gids])

    async def move(self, shard: int, gid: int) -> None:
        await self._client.move(ShardId(shard), GroupId(gid))


def controller_client(
    transport: Transport, endpoints: Sequence[Address], rng: Random
) -> ControllerClient:
    """Return a production client with a lab clerk's effectively infinite timeout."""
    return ControllerClient(transport, endpoints, rng, timeout_seconds=EVER_SECONDS)


def joining(gid: int, names: Sequence[str]) -> JoiningGroup:
    """Convert a lab group to the production controller's format."""
    members = tuple(GroupMember(NodeId(name), name) for name in names)
    return JoiningGroup(GroupId(gid), uuid_of(GroupId(gid)), members)


def uuid_of(gid: GroupId) -> GroupUuid:
    """Derive a UUID from a gid, which always identifies the same group in the labs."""
    return GroupUuid(b"lab group %06d" % gid)


def shown(config: ShardConfig) -> Config:
    groups = {
        int(gid): tuple(member.address for member in group.members)
        for gid, group in config.groups.items()
    }
    return Config(int(config.number), tuple(int(gid) for gid in config.shards), groups)
