"""Tells how a node is, for people, probes and load balancers. Pure.

- *Alive* (`/livez`): the node's event loop runs. That says nothing about its replicas: if a group
  has no majority, it would only get worse if its nodes were restarted.
- *Ready* (`/readyz`, `/health`, gRPC's health check): the node runs. It has every replica that it
  has by the controller's directory. Each of them runs, knows its leader, has applied what the
  leader had committed a few seconds ago, and lacks only the last few entries that it knows to be
  committed.

So nodes can be restarted one by one, each when the one before is ready: then no second node of a
group is stopped while the first one's replica is still to be made anew, or to catch up.

A group that loses its leader later, since other nodes are gone, does not make a node unready. That
would take all nodes of the group from the load balancer, though each of them still serves the keys
of other groups. So it is a *warning* there. Only a node that hears no leader at all is unready: it
can serve nobody, whether it is cut off or the others are gone.
"""

from collections.abc import Collection, Sequence
from typing import Final

from shardkv.protocol.admin import NodeStatus, ReplicaStatus

LAG_ENTRIES_MAX: Final = 5_000
"""A replica that is further behind than this is still catching up, so its node is not ready."""
OLD_MS: Final = 10_000
"""Nor is the node ready if a replica's state is older than this. Such a replica cannot say how many
entries it lacks, since it has not heard of them."""


def reasons_not_ready(
    status: NodeStatus, owed: Sequence[int] = (), well: Collection[int] = ()
) -> list[str]:
    """What keeps the node from being ready; empty if nothing does.

    Args:
        owed: Groups that should have a replica here and have none; see `Parts.owed`.
        well: Groups whose replica here was up to date once since the node started.
    """
    tolerated = [replica.gid for replica in leaderless_replicas(status, well)]
    reasons = []
    if status.state != "running":
        reasons.append(f"the node is {status.state}")
    if status.config_number == 0:
        reasons.append("no configuration has been received yet")
    reasons += [
        f"this node's replica of group {gid} is lost or has not been created yet" for gid in owed
    ]
    for replica in status.replicas:
        name = f"group {replica.gid}"
        if replica.superseded or replica.gid in tolerated:
            continue
        if replica.stopped:
            reasons.append(f"the replica of {name} has stopped: {replica.stopped}")
        elif not replica.leader:
            reasons.append(f"{name} has no known leader")
        elif replica.commit - replica.applied > LAG_ENTRIES_MAX:
            reasons.append(
                f"the replica of {name} is {replica.commit - replica.applied} entries behind"
            )
        elif replica.age_ms > OLD_MS:
            reasons.append(f"the replica of {name} has not caught up with its leader yet")
    return reasons


def leaderless_replicas(status: NodeStatus, well: Collection[int]) -> list[ReplicaStatus]:
    """The replicas that lost their leader through no fault of this node, if others have one."""
    living = [one for one in status.replicas if not one.stopped]
    if not any(one.leader for one in living):
        return []
    return [one for one in living if not one.leader and one.gid in well]
