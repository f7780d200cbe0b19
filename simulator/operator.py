"""A simulated administrator, who also does the replica maintenance of `shardkv up`.

The operator joins and removes groups, moves shards, transfers leadership and replaces replicas. Any
of these requests may be rejected or have no effect.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from random import Random
from typing import Final

from raft.core.membership import members
from raft.disk.log_store import ReplicaRecord, ReplicaRefused
from raft.errors import DataUnusable, MembershipRefused, NotLeader, TransferRefused
from raft.types import GroupId, Member, Membership, NodeId, ReplicaId
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ShardId
from simulator.cluster import SimCluster, SimNode

REQUEST_SECONDS: Final = 2.0
POLL_SECONDS: Final = 0.2
KINDS: Final = ("changes", "transfer", "members", "controller-members")


class Operator:
    """A simulated administrator that runs until canceled.

    Args:
        admin: The client for the controller.
        kinds: The actions from `KINDS` to perform.
    """

    def __init__(
        self, cluster: SimCluster, admin: ControllerClient, kinds: list[str], rng: Random
    ) -> None:
        self._cluster, self._admin, self._rng = cluster, admin, rng
        self._kinds = [kind for kind in kinds if kind in KINDS]
        self._transfers: dict[GroupId, NodeId] = {}
        self.lost: set[str] = set()
        """Nodes that stay down. A learner on one of them can never catch up, so it is removed."""

    async def make_changes(self, seconds: float, pause_max: float) -> None:
        """Make random changes at random intervals for `seconds`."""
        loop = asyncio.get_running_loop()
        until = loop.time() + seconds
        while loop.time() < until:
            await asyncio.sleep(self._rng.uniform(0, pause_max))
            self._probe_transfers()
            match self._rng.choice(self._kinds) if self._kinds else "":
                case "changes":
                    await self._change_config()
                case "transfer":
                    self._transfer_leadership()
                case "members":
                    self._replace_voter(self._cluster.gids)
                case "controller-members":
                    self._replace_voter([self._cluster.controller])

    async def wait_for_commands(self) -> None:
        """Wait for every started command to finish or fail."""

    async def _change_config(self) -> None:
        cluster = self._cluster
        before = cluster.leader(cluster.controller)
        cluster.changes_in_flight += 1
        if cluster.changes_in_flight > 1:
            cluster.observer.probe("two administrators at once")
        try:
            await self._change_once()
        finally:
            cluster.changes_in_flight -= 1
        if cluster.leader(cluster.controller) is not before:
            cluster.observer.probe("controller's leader changed during a change")

    async def _change_once(self) -> None:
        rng, cluster, admin = self._rng, self._cluster, self._admin
        try:
            config = (await admin.newest(timeout=REQUEST_SECONDS)).config
            gid = rng.choice(cluster.gids)
            if rng.random() < 0.4:
                shard = ShardId(rng.randrange(cluster.nshards))
                to = rng.choice(sorted(config.groups))
                cluster.observer.trace(f"admin moves shard={shard} to=g{to}")
                await admin.move(shard, to, timeout=REQUEST_SECONDS)
            elif gid in config.groups:
                if any(machine.migrating for machine in cluster.machines(gid)):
                    cluster.observer.probe("group left while its hand-over ran")
                cluster.observer.trace(f"admin removes g{gid}")
                await admin.leave([gid], timeout=REQUEST_SECONDS)
            else:
                cluster.observer.trace(f"admin adds g{gid}")
                await admin.join([cluster.joining(gid)], timeout=REQUEST_SECONDS)
        except ShardCtrlerError as error:
            cluster.observer.trace(f"admin: {type(error).__name__}")

    def _transfer_leadership(self) -> None:
        cluster = self._cluster
        gid = self._rng.choice(list(cluster.placement))
        leader = cluster.leader(gid)
        if leader is None or leader.host is None:
            return
        replica = leader.host.replicas[gid]
        to = self._rng.choice(replica.core.membership.voters)
        try:
            leader.context.run(replica.transfer_leadership, to.id)
        except TransferRefused, NotLeader:
            return
        cluster.observer.trace(
            f"admin transfers leadership of g{gid} from {leader.name} to {to.node}"
        )
        self._transfers[gid] = to.node

    def _probe_transfers(self) -> None:
        for gid, to in list(self._transfers.items()):
            leader = self._cluster.leader(gid)
            if leader is not None:
                done = leader.name == to
                self._cluster.observer.probe("transfer succeeded" if done else "transfer failed")
            del self._transfers[gid]

    def _replace_voter(self, gids: list[GroupId]) -> None:
        """Replace one voter of a random group with a replica on a free node."""
        cluster, rng = self._cluster, self._rng
        gid = rng.choice(gids)
        leader = cluster.leader(gid)
        if leader is None or leader.host is None:
            return
        membership = leader.host.replicas[gid].core.membership
        free = self._free_nodes(membership)
        add = [(node.name, str(node.address)) for node in rng.sample(free, min(1, len(free)))]
        remove = [rng.choice(membership.voters).id] if add or len(membership.voters) > 3 else []
        if self._change_members(leader, gid, add, remove):
            cluster.observer.trace(f"admin replaces {remove} with {add} in g{gid}")
            if any(m.id in remove and m.node == leader.name for m in membership.voters):
                cluster.observer.probe("leader removed from its group")

    def _free_nodes(self, membership: Membership) -> list[SimNode]:
        """Return the nodes that can host a new replica of the group."""
        taken = [member.node for member in members(membership).values()]
        nodes = self._cluster.nodes.values()
        return [n for n in nodes if n.name not in (*taken, *sorted(self.lost)) and not n.condemned]

    def _change_members(
        self,
        leader: SimNode,
        gid: GroupId,
        add: list[tuple[NodeId, str]],
        remove: list[ReplicaId],
    ) -> bool:
        """Propose a membership change, and return whether the leader accepted it.

        A rejected change is retried later.
        """
        assert leader.host is not None
        change = partial(leader.host.replicas[gid].change_members, add=add, remove=remove)
        try:
            leader.context.run(change)
        except MembershipRefused, NotLeader:
            return False
        return True

    # The work of `shardkv up`: create the replicas that the log adds, and delete those it removes

    async def maintain(self) -> None:
        """Keep the replicas on each node in line with the memberships, until canceled."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            for gid in self._cluster.placement:
                leader = self._cluster.leader(gid)
                if leader is None or leader.host is None or leader.paused:
                    continue
                core = leader.host.replicas[gid].core
                if core.log.membership_index > core.commit:
                    continue
                await self._maintain(gid, leader, core.membership)

    async def _maintain(self, gid: GroupId, leader: SimNode, membership: Membership) -> None:
        self._remove_lost_members(leader, gid, membership)
        by_id = members(membership)
        wanted = {member.node: member for member in by_id.values()}
        for node in list(self._cluster.nodes.values()):
            if node.running and not node.paused:
                try:
                    await self._reconcile_replica(
                        node, gid, wanted.get(node.name), by_id, membership
                    )
                except DataUnusable, OSError:
                    if node.alive:
                        raise

    def _remove_lost_members(self, leader: SimNode, gid: GroupId, membership: Membership) -> None:
        """Remove learners on lost nodes, and replace voters on condemned nodes."""
        condemned = [name for name, node in self._cluster.nodes.items() if node.condemned]
        gone = [*sorted(self.lost), *condemned]
        learners = [m.id for m in membership.learners if m.node in gone]
        if membership.promote:  # first abort the pending change, by removing only its learners
            learners = [replica for replica in learners if replica in membership.promote]
        voters = [m.id for m in membership.voters if m.node in condemned]
        trace = self._cluster.observer.trace
        if learners:
            if self._change_members(leader, gid, [], learners):
                trace(f"admin removes learners {learners} from g{gid}")
        elif voters and not membership.outgoing and not membership.promote:
            free = [node for node in self._free_nodes(membership) if node.running][-1:]
            add = [(node.name, str(node.address)) for node in free]
            if add and self._change_members(leader, gid, add, voters[:1]):
                trace(f"admin replaces condemned {voters[:1]} with {add} in g{gid}")
                self._cluster.observer.probe("node re-added with new id")

    async def _reconcile_replica(
        self,
        node: SimNode,
        gid: GroupId,
        wanted: Member | None,
        known: Mapping[ReplicaId, Member],
        membership: Membership,
    ) -> None:
        """Create or delete a node's replica to match the group's committed membership."""
        host = node.host
        if host is None:
            return
        held = host.record(gid)
        if held is not None and held.replica not in known and held.replica < membership.next_id:
            await node.drop_replica(gid)
        elif held is None and wanted is not None:
            record = ReplicaRecord(
                gid, self._cluster.uuids[gid], wanted.id, self._rng.getrandbits(63)
            )
            try:
                created = await node.create_replica(record)
            except ReplicaRefused:
                return
            if created:
                self._cluster.observer.probe("replica replaced")
