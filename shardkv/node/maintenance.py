"""Connect healing, replica verification and replica removal to a node's replicas.

Production nodes and simulated nodes both use this module, so the simulator tests the same wiring
that runs in production.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from raft.types import GroupId
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.healing.healer import Healer
from shardkv.cluster.healing.heartbeats import SLOW_DISK_SECONDS
from shardkv.cluster.healing.peer_links import serve_peer_checks
from shardkv.cluster.healing.slow_disks import SlowDiskHandover
from shardkv.cluster.verify.service import VerifyService
from shardkv.group.statemachine.rows import ABSENT_RECORD
from shardkv.node.assembly import GroupServices
from shardkv.node.replica_removal import ReplicaRemoval
from shardkv.protocol.heartbeats import GroupSize, Heartbeat
from shardkv.upgrade.previous_release import monitoring as previous_release


class Maintenance:
    """The services that verify, replace and delete replicas.

    The constructor registers their RPC handlers. The owner closes `verifier` separately, when it is
    about to close its ports.

    Args:
        transport, peer_transport: The transports of the client port and the peer port.
        retire: Stops the local replica of a group and deletes it durably.
        own: Returns the state that this node reports in its heartbeats, except for its shards.

    Attributes:
        verifier: Answers the RPCs that compare the replicas of a group.
        healer: Answers heartbeats, and repairs the cluster while this node leads the controller.
    """

    def __init__(
        self,
        host: Host,
        assembly: GroupServices,
        transport: Transport,
        peer_transport: Transport,
        *,
        rng: Random,
        retire: Callable[[GroupId], Awaitable[None]],
        own: Callable[[], Heartbeat],
        policy: HealPolicy,
    ) -> None:
        self._assembly = assembly
        self._tasks: list[asyncio.Task[None]] = []
        is_overloaded = assembly.service.metrics.admission.is_overloaded
        serve_peer_checks(
            host.node, transport, peer_transport, lambda: assembly.feed.view, is_overloaded
        )
        self.verifier = VerifyService(
            host, assembly.service.throttle, retire, assembly.rebuild_directory, rng
        )
        self.verifier.serve(transport)
        self._slow_disk = SlowDiskHandover(host, transport, lambda: assembly.feed.view)
        self.healer = Healer(
            host,
            transport,
            view=lambda: assembly.feed.view,
            own=lambda: self._complete(own()),
            moving=lambda gid: assembly.is_migrating(GroupId(gid)),
            controller=assembly.client,
            policy=policy,
        )
        previous_release.serve_healing(transport, host, self.healer.heartbeat)
        self._removal = ReplicaRemoval(host, assembly.feed, transport, retire, self._is_unused)

    def start(self) -> None:
        monitor = self._assembly.host.disk_monitor
        self._tasks = [
            start_supervised_task(self.healer.run, "self-healing has stopped on this node"),
            start_supervised_task(self._removal.run, "the cleanup of removed replicas failed"),
            start_supervised_task(monitor.run, "the disk is no longer measured"),
            start_supervised_task(self._slow_disk.run, "a slow disk no longer moves leadership"),
        ]

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)

    def _complete(self, state: Heartbeat) -> Heartbeat:
        gids = sorted(self._assembly.groups)
        sizes = [
            GroupSize(gid, tuple(self._assembly.stored_bytes(gid).items()))
            for gid in gids
            if self._assembly.groups[gid].server.replica.is_leader
        ]
        view = self._assembly.feed.view
        unjoined = [gid for gid in gids if view is not None and gid not in view.directory.groups]
        unused = [gid for gid in unjoined if self._is_unused(gid)]
        is_fast = (
            asyncio.get_running_loop().time() - self._slow_disk.outpaced_at > SLOW_DISK_SECONDS
        )
        return state._replace(is_disk_fast=int(is_fast), sizes=tuple(sizes), unused=tuple(unused))

    def _is_unused(self, gid: GroupId) -> bool:
        """Return whether the local replica of a data group has never held a shard."""
        group = self._assembly.groups.get(gid)
        records = () if group is None else group.server.machine.status.records
        return group is not None and all(record == ABSENT_RECORD for record in records)
