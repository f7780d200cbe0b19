"""Provides nodes that run real Raft hosts on the simulated network and disk, in virtual time."""

import asyncio
from collections.abc import Callable, Sequence

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.network import SimNetwork, SimTransport
from labrpc.transport import Address, Channel
from raft.core.config import RaftConfig
from raft.core.leases import LeaseOptions
from raft.disk.log_store import LogStore
from raft.disk.records import NodeIdentity, ReplicaRecord
from raft.host.frames import FrameCodec
from raft.host.host import CompactionConfig, Host
from raft.host.replica import Replica
from raft.host.rsm import ReplicatedStateMachine
from raft.host.sender import FrameSender
from raft.ports import Reader, Rows, Write
from raft.types import GroupId, GroupUuid, Index, NodeId

CLUSTER = b"c" * 16
GID = GroupId(1)
UUID = GroupUuid(b"u" * 16)


class Ledger:
    """A state machine that records its commands in order, which reveals duplicates and gaps."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, index: Index, command: bytes, rows: Rows) -> object:
        self.count += 1
        rows.put(self.count.to_bytes(8, "big"), command)
        return self.count

    def reload(self, rows: Reader) -> None:
        self.count = sum(1 for _ in rows.range(b"", b"\xff" * 9))

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        return ()


def ledger(replica: Replica) -> list[bytes]:
    """Return the commands in a replica's ledger, in order."""
    return [value for _, value in replica.store.reader.range(b"", b"\xff" * 9)]


class Node:
    """A node that can crash and restart on the same drive."""

    def __init__(self, name: str, world: "World") -> None:
        self.name = name
        self.drive = SimDrive(world.chance.rng(f"drive/{name}"))
        self.host: Host | None = None
        self.machine: ReplicatedStateMachine | None = None
        self.world = world
        self._boot = 0

    @property
    def address(self) -> Address:
        return Address(self.name)

    @property
    def replica(self) -> Replica:
        assert self.host is not None
        return self.host.replicas[GID]

    @property
    def rsm(self) -> ReplicatedStateMachine:
        assert self.machine is not None
        return self.machine

    async def start(self, *, create: bool = False) -> Host:
        world = self.world
        self._boot += 1
        disk, data = self.drive.disk("log"), self.drive.disk("data")
        slots = (self.drive.slot("promise.0"), self.drive.slot("promise.1"))
        identity = NodeIdentity(CLUSTER, NodeId(self.name))
        log_store = await (LogStore.create if create else LogStore.open)(disk, slots, identity)
        transport: SimTransport = world.network.transport(self.address)
        codec = FrameCodec(CLUSTER, NodeId(self.name), self.address)

        def dial(to: str, bulk: bool) -> Channel:
            return transport.channel(Address(to), bulk=bulk)

        self.host = Host(
            node=NodeId(self.name),
            address=self.address,
            log_store=log_store,
            data_disk=data,
            sender=FrameSender(dial, codec, world.config.heartbeat_seconds),
            codec=codec,
            config=world.config,
            rng=world.chance.rng(f"host/{self.name}/{self._boot}"),
            boot=self._boot,
            compaction=world.compaction,
            leases=world.leases,
        )
        transport.listen(self.host.receive)
        transport.on_peer_down(self.host.on_peer_down)
        self.host.watch_leaders(transport.is_unreachable)
        for record in self.host.records():
            await self.start_replica(record.gid)
        return self.host

    async def start_replica(self, gid: GroupId) -> Replica:
        assert self.host is not None
        self.machine = ReplicatedStateMachine(Ledger())
        replica = await self.host.start_replica(gid, self.machine)
        self.machine.attach(replica)
        return replica

    def kill(self) -> None:
        """End the process as `kill -9` does, so that its peers see its connections close."""
        assert self.host is not None
        self.host.stop("killed")
        self.host = None
        self.world.network.kill(self.address)
        self.drive.end_process()

    def crash(self) -> None:
        assert self.host is not None
        self.host.stop("crashed")
        self.host = None
        self.world.network.crash(self.address)
        self.drive.crash()


class World:
    """`size` nodes with one group, which is bootstrapped on the first and grows to all of them."""

    def __init__(
        self,
        seed: int,
        *,
        config: RaftConfig | None = None,
        compaction: CompactionConfig | None = None,
        leases: LeaseOptions | None = None,
    ) -> None:
        self.chance = RngStreams(seed)
        self.network = SimNetwork(self.chance)
        self.config = config or RaftConfig()
        self.compaction = compaction
        self.leases = leases
        self.nodes: dict[str, Node] = {}

    def make_node(self, name: str) -> Node:
        """Create a node. Subclasses override this to use other node types."""
        return Node(name, self)

    async def add_node(self, name: str) -> Node:
        node = self.nodes[name] = self.make_node(name)
        await node.start(create=True)
        return node

    async def found(self, name: str) -> Node:
        node = await self.add_node(name)
        assert node.host is not None
        await node.host.bootstrap_group(GID, UUID, incarnation=1)
        await node.start_replica(GID)
        await self.leader()
        return node

    async def join(self, name: str) -> Node:
        """Add a node's replica as the product does: through the log, then by a command."""
        node = await self.add_node(name)
        leader = await self.leader()
        core = leader.replica.core
        await self.until(lambda: core.log.membership_index <= core.commit)
        leader.replica.change_members(add=[(NodeId(name), node.address)])
        added = leader.replica.core.membership.learners[-1]
        assert node.host is not None
        await node.host.create_replica(ReplicaRecord(GID, UUID, added.id, incarnation=1))
        await node.start_replica(GID)
        await self.until(lambda: self._is_voter(name))
        return node

    def _is_voter(self, name: str) -> bool:
        memberships = [
            node.replica.core.membership for node in self._up() if node.replica.is_leader
        ]
        return any(
            not m.outgoing and any(member.node == name for member in m.voters) for m in memberships
        )

    def _up(self) -> list[Node]:
        return [n for n in self.nodes.values() if n.host is not None and GID in n.host.replicas]

    async def leader(self) -> Node:
        """Wait for a leader, and return the one with the highest term."""
        await self.until(lambda: any(node.replica.is_leader for node in self._up()))
        leaders = [node for node in self._up() if node.replica.is_leader]
        return max(leaders, key=lambda node: node.replica.core.term)

    async def until(self, true: Callable[[], bool], seconds: float = 60) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while not true():
            assert loop.time() < deadline, "the condition did not become true in time"
            await asyncio.sleep(0.01)
