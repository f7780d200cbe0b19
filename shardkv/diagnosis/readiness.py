"""Liveness and readiness of a node, for operators, probes and load balancers.

- *Live* (`/livez`): the node's event loop is running. This ignores the replicas, because restarting
  the nodes of a group that has lost its quorum would only make things worse.
- *Ready* (`/readyz`, `/health`, the gRPC health check): the node is running and has every replica
  that the controller's directory assigns to it. Each replica is running, knows its leader, has
  applied what the leader had committed a few seconds ago, and lacks only the last few entries that
  it knows to be committed. The log of each group that the node leads is making progress.

A replica that no group relies on yet does not count: one that is being moved to this node, or whose
group has no place in the directory. Otherwise a step that cannot finish would take a healthy node
out of service.

This makes rolling restarts safe: if each node is restarted only after the previous one is ready, no
second node of a group stops while the first one's replica is still being re-created or catching up.

A group that later loses its leader because other nodes are down does not make this node unready,
and only produces a *warning*. Otherwise the load balancer would drop all of the group's nodes,
although they still serve other groups. A node that knows no leader at all is unready, because it
cannot serve any request, whether it is partitioned or the others are down. A stalled log makes only
its leader unready, so the other nodes of the group stay in service.
"""

from collections.abc import Collection, Sequence

from shardctrler.types import View
from shardkv.diagnosis.health import ERROR, PENDING, Finding, Kind, Observation, diagnose, texts
from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import NodeStatus
from shardkv.protocol.monitoring import NodeReport
from shardkv.protocol.self_check import SelfCheck


def local_findings(
    status: NodeStatus,
    view: View | None = None,
    synced: Collection[int] = (),
    progress: NodeReport | None = None,
    check: SelfCheck | None = None,
    warnings: Sequence[str] = (),
) -> list[Finding]:
    """Diagnose a node from its own state. A full disk is left out, because reads still work.

    Args:
        view: The node's newest view. Without one, every replica counts.
        synced: The groups whose local replica has been up to date at some point since the node
            started.
        check, warnings: Further evidence, which never makes the node unready.
    """
    own = Survey({status.node: status}, {}, view, ())
    observed = Observation(
        own,
        {status.node: progress or NodeReport()},
        warnings=warnings,
        synced=synced,
        self_checks={status.node: check or SelfCheck()},
    )
    return [one for one in diagnose(observed) if one.kind is not Kind.DISK_FULL]


def reasons_not_ready(
    status: NodeStatus,
    view: View | None = None,
    synced: Collection[int] = (),
    progress: NodeReport | None = None,
) -> list[str]:
    """Return the reasons why the node is not ready, or an empty list if it is."""
    return texts(local_findings(status, view, synced, progress), ERROR, PENDING)
