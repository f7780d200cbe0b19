"""A simulated cluster: a controller and groups on simulated nodes, and their clients.

Only the I/O adapters differ from a real cluster (`simulator/node.py`). As in production, each group
is bootstrapped with one voter and grows through membership changes in its own log.
"""

import asyncio
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import DiskFailed
from labrpc.sim.network import HEALTHY, Faults, SimNetwork
from labrpc.transport import Address
from raft.core.config import RaftConfig
from raft.core.leases import LeaseOptions
from raft.core.log import Log
from raft.disk.log_store import ReplicaRecord
from raft.errors import MembershipRefused, NotLeader
from raft.host.host import CompactionConfig
from raft.host.replica import Replica
from raft.types import GroupId, GroupUuid, Member, NodeId, ReplicaId
from shardctrler.client import ControllerClient
from shardctrler.commands import JoiningGroup
from shardctrler.types import CONTROLLER, GroupMember, ShardId
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.group.server.cluster_level import record_first_level
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.phases import SETTLED_PHASES, Phase
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.store.async_store import AsyncStore
from simulator.checkers import RaftInvariants
from simulator.node import CLUSTER, DATA, LOG, PROMISES, SimNode
from simulator.observer import Observer
from simulator.store_invariants import StoreInvariants, WatchedMachine

__all__ = ["CLUSTER", "DATA", "LOG", "PROMISES", "SimCluster", "SimNode"]

GROWTH_SECONDS: Final = 30.0


class SimCluster:
    """A controller and groups on simulated nodes.

    Args:
        chance: The source of all randomness in the run.
        nodes: The number of nodes, named `n1`, `n2` and so on.
        replicas: The replication factor. The controller is placed on the first nodes, and the
            groups are spread over all nodes.
        placement: The nodes of the controller (group 0) and of each group. Overrides the default
            placement.
        learners: Per group, the nodes with permanent learners, which receive the log but never
            vote.
        heal: The self-healing policy. If set, nodes also accept operator commands.
        keeps: The key prefixes that have hinted handoff enabled.
    """

    def __init__(
        self,
        chance: RngStreams,
        *,
        nodes: int = 6,
        groups: int = 3,
        replicas: int = 3,
        placement: dict[GroupId, list[str]] | None = None,
        learners: dict[GroupId, list[str]] | None = None,
        nshards: int = 12,
        raft: RaftConfig | None = None,
        compaction: CompactionConfig | None = None,
        faults: Faults = HEALTHY,
        observer: Observer | None = None,
        heal: HealPolicy | None = None,
        keeps: tuple[str, ...] = (),
        write_quorum: int = 0,
    ) -> None:
        self.chance = chance
        self.heal = heal
        self.keeps = keeps
        self.write_quorum = write_quorum
        self.observer = observer or Observer()
        self.nshards = nshards
        self.raft = raft or RaftConfig()
        self.compaction = compaction or CompactionConfig(log_entries_max=200, keep_entries=50)
        self.network = SimNetwork(chance, faults)
        self.network.on_handler_error = self._on_handler_error
        self.network.on_link = self.observer.on_link_change
        names = [f"n{number + 1}" for number in range(nodes)]
        gids = [GroupId(gid) for gid in range(groups + 1)]
        self.watchers = {gid: RaftInvariants(gid, self.observer) for gid in gids}
        self.oracle = StoreInvariants(
            nshards,
            self.observer,
            lambda gid, index: self.watchers[gid].term_of(index),
            grace=self.raft.election_seconds_max,
        )
        self.changes_in_flight = 0  # configuration changes that administrators have in flight
        self.lease_options: Callable[[str, int], LeaseOptions] | None = None
        """Returns a node's part in read leases, given its name and the number of its start."""
        self.checks_directories = True
        """Whether nodes run the checks and rebuilds of `directory_checker.py`."""
        self.draws_first_seqs = False
        """Whether clients start their sessions at random sequence numbers, which only a rollback
        requires. Otherwise they start at 1, as older clients do, so that known seeds replay.
        """
        self.may_be_ruined = False
        """Whether disks may be corrupted beyond what the other replicas can repair."""
        self.placement = placement or {
            gid: [names[(gid * replicas + at) % nodes] for at in range(replicas)] for gid in gids
        }
        self.learners = learners or {}
        for watcher in self.watchers.values():
            watcher.probes.count_unserved = self.oracle.count_unserved
        self.nodes: dict[str, SimNode] = {name: SimNode(self, name) for name in names}
        self.observer.links.nodes += [node.address for node in self.nodes.values()]
        self.controllers: list[Address] = [Address(name) for name in self.placement[CONTROLLER]]
        self.uuids: dict[GroupId, GroupUuid] = {}
        self._clients = 0
        self._rng = chance.rng("cluster")

    def _on_handler_error(self, node: Address, method: str, error: Exception) -> None:
        """Report an exception in an RPC handler, which the caller sees as a server error (H1)."""
        if not isinstance(error, DiskFailed):  # a disk failure stops the node
            self.observer.fail("H1", f"{node}: the handler for {method} failed: {error!r}")

    @property
    def controller(self) -> GroupId:
        return CONTROLLER

    async def add_node(self) -> SimNode:
        """Start a new node with a new name and no replicas."""
        name = f"n{len(self.nodes) + 1}"
        node = self.nodes[name] = SimNode(self, name)
        self.observer.links.nodes.append(node.address)
        node.known_addresses = [other.address for other in self.nodes.values() if other.running]
        await node.start()
        return node

    @property
    def gids(self) -> list[GroupId]:
        """The IDs of the groups that store shards."""
        return [gid for gid in self.placement if gid != CONTROLLER]

    def new_machine(self, gid: GroupId, nshards: int) -> WatchedMachine:
        machine = WatchedMachine(gid, nshards)
        machine.watcher = self.oracle
        return machine

    def on_group_recovered(self, gid: GroupId, uuid: GroupUuid, log: Log) -> None:
        """Record that a group that lost its quorum is re-created from a survivor with this log."""
        self.watchers[gid], agreed = self.watchers[gid].after_recovery(log)
        self.uuids[gid] = uuid
        self.observer.trace(
            f"g{gid} is recovered from entry {log.last.index}, committed prefix {agreed}"
        )
        if gid != CONTROLLER:
            self.oracle.recovery.roll_back(gid, agreed, log.last.index)

    def snapshot(self) -> Callable[[], None]:
        """Copy every disk and the checkers, and return a function that restores them once.

        All nodes must be down at both times.
        """
        assert not any(node.alive for node in self.nodes.values()), "a node is running"
        images = [(node.drive, node.drive.image()) for node in self.nodes.values()]
        configs, self.oracle._configs = self.oracle._configs, {}  # Their mappings are read-only.
        watchers, oracle = deepcopy((self.watchers, self.oracle))
        self.oracle._configs, oracle._configs = configs, dict(configs)

        def roll_back() -> None:
            for drive, image in images:
                drive.restore(image)
            self.watchers.update(watchers)
            self.oracle = oracle
            self.observer.trace("the cluster is rolled back")

        return roll_back

    # Bootstrap

    async def start(self) -> None:
        """Start all nodes and grow all groups to full size. No group joins the store yet."""
        for node in self.nodes.values():
            await node.start()
        for gid, names in self.placement.items():
            await self._bootstrap_group(gid, names)

    async def bootstrap(self) -> tuple[AsyncStore, ControllerClient]:
        """Start the cluster, join every group, and return a first client."""
        await self.start()
        return await self.join_all()

    async def join_all(self) -> tuple[AsyncStore, ControllerClient]:
        """Finish the bootstrap as production does: record the feature level, then join."""
        clerk, controller = self.client()
        transport = self.nodes[self.controllers[0]].transport
        assert transport is not None
        await record_first_level(controller, transport, {name: name for name in self.nodes})
        await controller.join([self.joining(gid) for gid in self.gids])
        return clerk, controller

    async def _bootstrap_group(self, gid: GroupId, names: Sequence[str]) -> None:
        """Bootstrap a group on its first node and add the others by membership change."""
        uuid = self.uuids[gid] = GroupUuid(self._rng.randbytes(16))
        first = self.nodes[names[0]]
        await first.bootstrap_group(gid, uuid, self._rng.getrandbits(63))
        await self.add_members(gid)

    async def add_members(self, gid: GroupId) -> None:
        """Add the other voters and the learners to a group that runs only on its first node."""
        names = self.placement[gid]
        host = self.nodes[names[0]].host
        assert host is not None
        replica = host.replicas[gid]
        async with asyncio.timeout(GROWTH_SECONDS):
            if names[1:]:
                await self._add_replicas(replica, names[1:], promote=True)
            if learners := self.learners.get(gid):
                await self._wait_for_voters(replica, len(names))
                await self._add_replicas(replica, learners, promote=False)
            await self._wait_for_voters(replica, len(names))

    async def _add_replicas(self, replica: Replica, names: Sequence[str], *, promote: bool) -> None:
        add = [(NodeId(name), str(self.nodes[name].address)) for name in names]
        first = await self._propose_members(replica, add, promote=promote)
        for at, name in enumerate(names):
            gid, id_ = replica.gid, ReplicaId(first + at)
            record = ReplicaRecord(gid, self.uuids[gid], id_, self._rng.getrandbits(63))
            await self.nodes[name].create_replica(record)

    async def _wait_for_voters(self, replica: Replica, voters: int) -> None:
        """Wait until the group has `voters` voters and no uncommitted membership change."""
        core = replica.core
        while (  # noqa: ASYNC110 - nothing announces it
            len(core.membership.voters) < voters or core.log.membership_index > core.commit
        ):
            await asyncio.sleep(0.01)

    async def _propose_members(
        self, replica: Replica, add: Sequence[tuple[NodeId, str]], *, promote: bool
    ) -> int:
        context = self.nodes[self.placement[replica.gid][0]].context
        change = partial(replica.core.change_members, add=add, promote=promote)
        while True:
            first = int(replica.core.membership.next_id)
            try:
                context.run(change)
            # it is not the leader yet, or was only just elected
            except NotLeader, MembershipRefused:
                await asyncio.sleep(0.05)
            else:
                context.run(replica._wake, replica)
                return first

    def joining(self, gid: GroupId) -> JoiningGroup:
        """Return the group's description for a join request."""
        members = tuple(
            GroupMember(NodeId(name), str(self.nodes[name].address)) for name in self.placement[gid]
        )
        return JoiningGroup(gid, self.uuids[gid], members)

    # Clients

    def client(self) -> tuple[AsyncStore, ControllerClient]:
        """Create a client process and return its clerk and its controller client."""
        self._clients += 1
        name = f"client{self._clients}"
        transport = self.network.transport(Address(name))
        rng = self.chance.rng(name)
        first_seq = None if self.draws_first_seqs else lambda: 1
        controller = ControllerClient(
            transport, self.controllers, Random(rng.random()), first_seq=first_seq
        )
        clerk = AsyncStore(
            transport,
            controller,
            rng=Random(rng.random()),
            nodes=lambda: controller.endpoints,
            first_seq=first_seq,
        )
        return clerk, controller

    @property
    def client_addresses(self) -> list[Address]:
        return [Address(f"client{number + 1}") for number in range(self._clients)]

    # Inspection

    def machines(self, gid: GroupId) -> list[StoreMachine]:
        """Return the group's state machines on the running nodes."""
        return [server.machine for server in self.servers(gid)]

    def servers(self, gid: GroupId) -> list[GroupServer]:
        """Return the group's servers on the running nodes, excluding removed replicas."""
        return [
            node.assembly.groups[gid].server
            for node in self.nodes.values()
            if node.assembly is not None
            and gid in node.assembly.groups
            and not node.assembly.groups[gid].server.replica.core.is_removed
        ]

    def leader(self, gid: GroupId) -> SimNode | None:
        """Return the node that believes it leads the group, preferring the highest term."""
        leading = [
            (replica.core.term, node)
            for node in self.nodes.values()
            if node.host is not None
            and (replica := node.host.replicas.get(gid)) is not None
            and replica.is_leader
        ]
        return max(leading, key=lambda pair: pair[0], default=(0, None))[1]

    def replicas(self) -> list[tuple[SimNode, Replica]]:
        """Return every running replica that has not been removed from its group."""
        return [
            (node, replica)
            for node in self.nodes.values()
            if node.host is not None
            for replica in node.host.replicas.values()
            if not replica.core.is_removed and replica.applied > 0
        ]

    def voters(self, gid: GroupId) -> list[Member]:
        """Return the group's voters according to its leader, or [] if it has no leader."""
        node = self.leader(gid)
        if node is None or node.host is None:
            return []
        membership = node.host.replicas[gid].core.membership
        return [*membership.voters, *membership.outgoing]

    def is_settled(self, gid: GroupId) -> bool:
        """Return whether the group has no membership change in progress or pending (L5)."""
        node = self.leader(gid)
        if node is None or node.host is None:
            return False
        membership = node.host.replicas[gid].core.membership
        return (
            not membership.outgoing
            and all(m.node in self.learners.get(gid, ()) for m in membership.learners)
            and not any(self.nodes[m.node].condemned for m in membership.voters)
        )

    def is_converged(self, gid: GroupId) -> bool:
        """Return whether every running voter has applied the leader's entire log (L3).

        The group must also have no membership change in progress.
        """
        node = self.leader(gid)
        if node is None or node.host is None:
            return False
        core = node.host.replicas[gid].core
        here = [n.host.replicas.get(gid) for n in self.nodes.values() if n.host is not None]
        ids = {member.id for member in core.membership.voters}
        held = [replica for replica in here if replica is not None and replica.id in ids]
        return (
            self.is_settled(gid)
            and 2 * len(held) > len(ids)
            and all(replica.applied == core.log.last.index for replica in held)
        )

    def is_stable_at(self, number: int) -> bool:
        """Return whether every running replica of every group is at configuration `number`.

        No shard may be migrating, and each must be served by exactly one group.
        """
        owners = [0] * self.nshards
        for gid in self.gids:
            machines = self.machines(gid)
            if 2 * len(machines) <= len(self.voters(gid)) or not machines:
                return False
            for machine in machines:
                if machine.config_number != number or machine.migrating:
                    return False
            for shard in range(self.nshards):
                phases = {machine.record(ShardId(shard)).phase for machine in machines}
                if len(phases) > 1 or not phases <= set(SETTLED_PHASES):
                    return False
                owners[shard] += Phase.SERVING in phases
        return all(count == 1 for count in owners)
