"""Liveness and readiness of a node, for operators, probes and load balancers.

- *Live* (`/livez`): the node's event loop is running. This ignores the replicas, because restarting
  the nodes of a group that has lost its quorum would only make things worse.
- *Ready* (`/readyz`, `/health`, the gRPC health check): the node is running and has every replica
  that the controller's directory assigns to it. Each replica is running, knows its leader, has
  applied what the leader had committed a few seconds ago, and lacks only the last few entries that
  it knows to be committed.

This makes rolling restarts safe: if each node is restarted only after the previous one is ready, no
second node of a group stops while the first one's replica is still being re-created or catching up.

A group that later loses its leader because other nodes are down does not make this node unready,
and only produces a *warning*. Otherwise the load balancer would drop all of the group's nodes,
although they still serve other groups. A node that knows no leader at all is unready, because it
cannot serve any request, whether it is partitioned or the others are down.
"""

from collections.abc import Collection, Sequence
from typing import Final

from shardkv.protocol.admin import NodeStatus, ReplicaStatus

LAG_ENTRIES_MAX: Final = 5_000
"""A replica that is further behind than this is still catching up, so its node is not ready."""
STATE_AGE_MS_MAX: Final = 10_000
"""The maximum age of a ready replica's state.

An older replica cannot tell how many entries it lacks, because it has not heard of them.
"""


def reasons_not_ready(
    status: NodeStatus, missing: Sequence[int] = (), synced: Collection[int] = ()
) -> list[str]:
    """Return the reasons why the node is not ready, or an empty list if it is.

    Args:
        missing: The groups that should have a replica on this node but do not; see
            `missing_replicas`.
        synced: The groups whose local replica has been up to date at some point since the node
            started.
    """
    tolerated = [replica.gid for replica in leaderless_replicas(status, synced)]
    reasons = []
    if status.state != "running":
        reasons.append(f"the node is {status.state}")
    if status.config_number == 0:
        reasons.append("no configuration has been received yet")
    reasons += [
        f"this node's replica of group {gid} is lost or has not been created yet" for gid in missing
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
        elif replica.age_ms > STATE_AGE_MS_MAX:
            reasons.append(f"the replica of {name} has not caught up with its leader yet")
    return reasons


def leaderless_replicas(status: NodeStatus, synced: Collection[int]) -> list[ReplicaStatus]:
    """Return the once-healthy replicas that lost their leader while other replicas have one."""
    running = [one for one in status.replicas if not one.stopped]
    if not any(one.leader for one in running):
        return []
    return [one for one in running if not one.leader and one.gid in synced]
