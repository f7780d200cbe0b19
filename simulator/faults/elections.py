"""Helpers that trigger and wait for elections, for use in scripted fault sequences."""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from raft.errors import NotLeader, TransferRefused
from raft.types import GroupId, ReplicaId
from simulator.cluster import SimNode
from simulator.faults.arena import FaultContext

WAIT_E: Final = 3
"""How long a sequence waits for the event that it triggered, in multiples of E."""
VOTE_SENT_SECONDS: Final = 0.0004
"""A delay after which vote requests have been sent, but no reply can have arrived yet."""


class LeadershipTransfer(NamedTuple):
    """A leadership transfer in progress."""

    gid: GroupId
    leader: SimNode
    to: SimNode
    others: list[SimNode]
    """The nodes of the remaining voters. There is at least one."""


class Elections:
    """Triggers and waits for elections in one cluster."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._cluster = ctx, ctx.cluster

    def start_transfer(self) -> LeadershipTransfer | None:
        """Start a leadership transfer in a random group that has at least three voters.

        Return None if the group has no leader or too few voters, or if the leader rejects the
        transfer.
        """
        rng = self._ctx.rng
        gid = rng.choice(list(self._cluster.placement))
        leader = self._cluster.leader(gid)
        if leader is None or leader.host is None:
            return None
        replica = leader.host.replicas[gid]
        voters = [voter for voter in replica.core.membership.voters if voter.id != replica.id]
        if len(voters) < 2:
            return None
        nodes = [self._cluster.nodes[voter.node] for voter in voters]
        to = rng.choice(nodes)
        try:
            accepted = self._request_transfer(leader, gid, to)
        except TransferRefused:
            return None
        others = [node for node in nodes if node is not to]
        return LeadershipTransfer(gid, leader, to, others) if accepted else None

    async def wait_for_campaign(
        self, node: SimNode, gid: GroupId, before_send: Callable[[], None] | None = None
    ) -> bool:
        """Wait up to a few E for a node to request votes, and return whether it did.

        Args:
            before_send: Called before any of the vote requests is sent.
        """
        requested = asyncio.Event()
        probes = self._cluster.watchers[gid].probes

        def campaigns(source: ReplicaId) -> None:
            replica = node.host.replicas.get(gid) if node.host is not None else None
            if replica is not None and replica.id == source and not requested.is_set():
                requested.set()
                if before_send is not None:
                    before_send()

        probes.on_campaign = campaigns
        try:
            async with asyncio.timeout(WAIT_E * self._ctx.election_seconds):
                await requested.wait()
        except TimeoutError:
            return False
        finally:
            if probes.on_campaign is campaigns:
                probes.on_campaign = None
        return True

    async def transfer_to(self, to: SimNode, leader: SimNode, gid: GroupId) -> bool:
        """Transfer leadership once no other transfer is pending, and wait for `to` to campaign.

        Return False if that does not happen within a few E.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + WAIT_E * self._ctx.election_seconds
        while loop.time() < until:
            try:
                if self._request_transfer(leader, gid, to):
                    return await self.wait_for_campaign(to, gid)
                return False
            except TransferRefused:
                await asyncio.sleep(self._ctx.election_seconds / 20)
        return False

    def _request_transfer(self, leader: SimNode, gid: GroupId, to: SimNode) -> bool:
        """Request a leadership transfer, and return whether the leader accepted it.

        Raises:
            TransferRefused: Another transfer is in progress.
        """
        replica = leader.host.replicas.get(gid) if leader.host is not None else None
        if replica is None:
            return False
        ids = [voter.id for voter in replica.core.membership.voters if voter.node == to.name]
        try:
            for voter in ids:
                leader.context.run(replica.transfer_leadership, voter)
        except NotLeader:
            return False
        return bool(ids)

    async def wait_for_step_down(self, node: SimNode, gid: GroupId) -> bool:
        """Wait up to a few E for a node to step down, and return whether it did."""
        loop = asyncio.get_running_loop()
        until = loop.time() + WAIT_E * self._ctx.election_seconds
        while loop.time() < until:
            replica = node.host.replicas.get(gid) if node.host is not None else None
            if replica is None or not replica.is_leader:
                return replica is not None
            await asyncio.sleep(self._ctx.election_seconds / 20)
        return False
