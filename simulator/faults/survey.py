"""Limits on disk corruption, so that the remaining replicas hold all acknowledged data.

As with TigerBeetle's fault atlas, at most `(n - 1) // 2` replicas of any record are ever corrupted,
where n is the number of voters in any membership that a replica of the group may hold. A corrupted
replica counts until its node has been replaced. A failure to converge is therefore always a bug in
the cluster.
"""

from raft.types import GroupId, Member, Membership, NodeId
from simulator.cluster import SimCluster, SimNode


class DamageTracker:
    """Tracker of the replicas that have been corrupted or lost so far."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster

    def can_lose(self, victim: SimNode) -> bool:
        """Return whether every group can tolerate the loss of this node's data."""
        lost = {node.name for node in self._cluster.nodes.values() if node.condemned}
        lost.add(victim.name)
        return all(
            sum(self._is_lost(gid, member, lost) for member in voters) <= (len(voters) - 1) // 2
            for gid in self._cluster.placement
            for membership in self._memberships(gid)
            for voters in (membership.voters, membership.outgoing)
            if any(member.node == victim.name for member in voters)
        )

    def _is_lost(self, gid: GroupId, member: Member, nodes: set[NodeId]) -> bool:
        """Return whether a voter's node is untrusted or has lost that voter's data."""
        return member.node in nodes or member.id in self._cluster.watchers[gid].lost

    def _memberships(self, gid: GroupId) -> list[Membership]:
        return self._cluster.watchers[gid].memberships()
