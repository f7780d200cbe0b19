"""Connect healing, replica verification and replica removal to a node's replicas.

Production nodes and simulated nodes both use this module, so the simulator tests the same wiring
that runs in production.
"""

from collections.abc import Awaitable, Callable
from random import Random

from labrpc.transport import Transport
from raft.host.host import Host
from raft.types import GroupId
from shardkv.healing.cluster_view import HealPolicy
from shardkv.healing.healer import Healer
from shardkv.healing.heartbeats import LocalNodeState
from shardkv.node.assembly import GroupServices
from shardkv.node.replica_removal import ReplicaRemoval
from shardkv.verify.service import VerifyService


class Maintenance:
    """The services that verify, replace and delete replicas.

    The constructor registers their RPC handlers but starts no task. The owner starts `healer` and
    `replica_removal` and closes all three services, because its other startup and shutdown steps
    run in between.

    Args:
        retire: Stops the local replica of a group and deletes it durably.
        own: Returns the state that this node reports in its heartbeats.

    Attributes:
        verifier: Answers the RPCs that compare the replicas of a group.
        healer: Answers heartbeats, and repairs the cluster while this node leads the controller.
        replica_removal: Deletes local replicas that were removed from their groups.
    """

    def __init__(
        self,
        host: Host,
        assembly: GroupServices,
        transport: Transport,
        *,
        rng: Random,
        retire: Callable[[GroupId], Awaitable[None]],
        own: Callable[[], LocalNodeState],
        policy: HealPolicy,
    ) -> None:
        self.verifier = VerifyService(host, retire, rng)
        self.verifier.serve(transport)
        self.healer = Healer(
            host,
            transport,
            view=lambda: assembly.feed.view,
            own=own,
            moving=lambda gid: bool(assembly.migrating_shards(GroupId(gid))),
            controller=assembly.client,
            policy=policy,
        )
        self.replica_removal = ReplicaRemoval(host, assembly.feed, transport, retire)
