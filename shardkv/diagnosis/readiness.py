"""Liveness and readiness of a node, for operators, probes and load balancers.

- *Live* (`/livez`): the node's event loop is running. This ignores the replicas, because restarting
  the nodes of a group that has lost its quorum would only make things worse.
- *Ready* (`/readyz`, `/health`, the gRPC health check): the node is running and has every replica
  that the controller's directory assigns to it. Each replica is running, knows its leader, has
  applied what the leader had committed a few seconds ago, and lacks only the last few entries that
  it knows to be committed.

A replica that no group relies on yet does not count: one that is being moved to this node, or whose
group has no place in the directory. Otherwise a step that cannot finish would take a healthy node
out of service.

This makes rolling restarts safe: if each node is restarted only after the previous one is ready, no
second node of a group stops while the first one's replica is still being re-created or catching up.

A group that later loses its leader because other nodes are down does not make this node unready,
and only produces a *warning*. Otherwise the load balancer would drop all of the group's nodes,
although they still serve other groups. A node that knows no leader at all is unready, because it
cannot serve any request, whether it is partitioned or the others are down.
"""

from collections.abc import Collection
from typing import Final

from raft.types import GroupId
from shardctrler.types import CONTROLLER, RETIRED, View
from shardkv.protocol.admin import NodeStatus, ReplicaStatus

LAG_ENTRIES_MAX: Final = 5_000
"""A replica that is further behind than this is still catching up, so its node is not ready."""
STATE_AGE_MS_MAX: Final = 10_000
"""The maximum age of a ready replica's state.

An older replica cannot tell how many entries it lacks, because it has not heard of them.
"""


def reasons_not_ready(
    status: NodeStatus, view: View | None = None, synced: Collection[int] = ()
) -> list[str]:
    """Return the reasons why the node is not ready, or an empty list if it is.

    Args:
        view: The node's newest view. Without one, every replica counts.
        synced: The groups whose local replica has been up to date at some point since the node
            started.
    """
    missing = []
    if view is not None:
        assigned = assigned_groups(status.node, view)
        missing = [gid for gid in assigned if status.replica(gid) is None]
        needed = [one for one in status.replicas if _is_needed(one, status.node, view, synced)]
        status = status._replace(replicas=tuple(needed))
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


def assigned_groups(node: str, view: View) -> list[int]:
    """Return the data groups whose directory entry lists `node` as a voter."""
    groups = view.directory.groups.items()
    return [gid for gid, group in groups if any(one.node == node for one in group.members)]


def _is_needed(replica: ReplicaStatus, node: str, view: View, synced: Collection[int]) -> bool:
    is_voter = any(one.node == node for one in (*replica.voters, *replica.outgoing))
    if replica.gid == CONTROLLER:
        # The directory does not list the controller's voters. A node on which no replica has caught
        # up yet may be re-creating one that it lost.
        return is_voter or not synced
    record = view.directory.groups.get(GroupId(replica.gid))
    if record is None or record.uuid == RETIRED:
        return False
    return is_voter or any(one.node == node for one in record.members)


def leaderless_replicas(status: NodeStatus, synced: Collection[int]) -> list[ReplicaStatus]:
    """Return the once-healthy replicas that lost their leader while other replicas have one."""
    running = [one for one in status.replicas if not one.stopped]
    if not any(one.leader for one in running):
        return []
    return [one for one in running if not one.leader and one.gid in synced]
