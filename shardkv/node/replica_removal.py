"""Deletion of local replicas that were removed from their groups or have lost data.

A removed replica normally learns of its removal from the leader (`RaftStatus.is_removed`: the
removal is committed in its own log). One that was down at the time is still a voter according to
its own log, and would request votes forever without success. A replica without a leader therefore
asks the cluster's nodes for their status.

Invariant: a replica that its group still needs is never deleted. Only a *committed* membership
of the same group counts, and only if it has assigned the replica's ID and no longer lists it. IDs
are never reused, so that stays true forever, whichever node reported it and however long the report
was delayed. A deleted replica leaves a tombstone, so the node never accepts that ID again.

The replica of a discarded group is deleted too (`shardkv/cluster/healing/unjoined_groups.py`). The
controller's record proves that the group has never owned a shard, and the replica must confirm it.

A replica that was fenced because it lost data (`raft/host/replica.py`) is still a member, but never
votes or acknowledges again. It is deleted once the other voters have committed a new entry, which
proves that a quorum of them has every committed entry (`cluster/verify/replica_eviction.py`). From
then on, it is a missing replica like any other. Without that proof, it is kept for `ctl recover`.
The same applies to a replica that has stopped because one of its values is unreadable.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from labrpc.transport import Transport
from raft.errors import NEEDS_REPLACEMENT
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import GroupId
from shardkv.cluster.verify.replica_eviction import can_still_commit
from shardkv.diagnosis.survey import call_all
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.protocol.admin import STATUS, NodeStatus, ReplicaStatus

log = logging.getLogger("shardkv.departing")

POLL_SECONDS: Final = 0.5
REMOVAL_GRACE_SECONDS: Final = 1.0
"""How long a removed replica keeps running, so that its last reply reaches the leader and the
leader stops notifying it.
"""
LEADERLESS_SECONDS: Final = 3.0
"""Time without a leader after which a replica checks its membership, and the retry interval."""


class ReplicaRemoval:
    """Deletes a node's removed replicas while `run` is running.

    Args:
        feed: Provides the addresses of the cluster's nodes.
        retire: Stops the local replica of a group and deletes it durably.
        is_unused: Returns whether the local replica of a group has never held a shard.
    """

    def __init__(
        self,
        host: Host,
        feed: ConfigFeed,
        transport: Transport,
        retire: Callable[[GroupId], Awaitable[None]],
        is_unused: Callable[[GroupId], bool],
    ) -> None:
        self._host = host
        self._feed = feed
        self._transport = transport
        self._retire = retire
        self._is_unused = is_unused
        self._loop = asyncio.get_running_loop()
        self._removed_since: dict[GroupId, float] = {}  # when the removal became known
        self._leaderless_since: dict[GroupId, float] = {}

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            for gid, replica in list(self._host.replicas.items()):
                removed = self._is_discarded(gid) or (
                    not self._is_healthy(gid, replica) and await self._is_removed(gid, replica)
                )
                # The replica may have been replaced while the peers were queried.
                if removed and self._host.replicas.get(gid) is replica:
                    log.warning(
                        "replica %d is no longer a member of group %d; deleting its data "
                        "(last known term: %d)", replica.id, gid, replica.core.term,
                    )  # fmt: skip
                    await self._retire(gid)
                    self._removed_since.pop(gid, None)
                    self._leaderless_since.pop(gid, None)
            replicas = self._host.replicas.values()
            if fenced := [one for one in replicas if one.stop_reason in NEEDS_REPLACEMENT]:
                await asyncio.gather(*map(self._delete_fenced, fenced))

    async def _delete_fenced(self, replica: Replica) -> None:
        """Delete a fenced replica if its group can commit without it."""
        gid, view = replica.gid, self._feed.view
        # The replica's own membership may be outdated, so look for the leader on every node.
        nodes = {} if view is None else view.directory.client_addresses()
        if not await can_still_commit(self._transport, nodes, gid, replica.uuid):
            await asyncio.sleep(LEADERLESS_SECONDS)
        elif self._host.replicas.get(gid) is replica:
            log.warning(
                "group %d: deleting replica %d, which lost data; the other replicas have all of it",
                gid,
                replica.id,
            )
            await self._retire(gid)
            self._leaderless_since.pop(gid, None)

    def _is_discarded(self, gid: GroupId) -> bool:
        view = self._feed.view
        return view is not None and view.directory.is_discarded(gid) and self._is_unused(gid)

    def _is_healthy(self, gid: GroupId, replica: Replica) -> bool:
        """Return whether the replica considers itself a member and has a live leader."""
        if replica.core.is_removed:
            return False
        self._removed_since.pop(gid, None)
        # A replica that has no space for the log cannot learn of its removal from the leader.
        if not replica.has_leader_contact or gid in self._host.catch_up.stopped:
            return False
        self._leaderless_since.pop(gid, None)
        return True

    async def _is_removed(self, gid: GroupId, replica: Replica) -> bool:
        """Return whether a replica that failed `_is_healthy` is confirmed as removed."""
        now = self._loop.time()
        if replica.core.is_removed:
            return now - self._removed_since.setdefault(gid, now) >= REMOVAL_GRACE_SECONDS
        if now - self._leaderless_since.setdefault(gid, now) < LEADERLESS_SECONDS:
            return False
        self._leaderless_since[gid] = now
        return await self._peers_confirm_removal(gid, replica)

    async def _peers_confirm_removal(self, gid: GroupId, replica: Replica) -> bool:
        """Return whether any other node has committed the removal of this replica."""
        if self._feed.view is None:
            return False
        nodes = self._feed.view.directory.nodes
        others = [found.client for node, found in nodes.items() if node != self._host.node]
        replies = await call_all(self._transport, [*filter(None, others)], STATUS, NodeStatus)
        peers = [one.replica(gid) for one in replies.values() if isinstance(one, NodeStatus)]
        return any(proves_removal(peer, replica.uuid, replica.id) for peer in peers if peer)


def proves_removal(peer: ReplicaStatus, uuid: bytes, id: int) -> bool:
    """Return whether a peer's status shows that replica `id` has left the group `uuid` for good."""
    members = [one.replica for one in (*peer.voters, *peer.outgoing, *peer.learners)]
    is_committed = peer.membership_at <= peer.commit
    return peer.uuid == uuid and is_committed and id < peer.next_id and id not in members
