"""Keep the recorded node states consistent with where the replicas are, without I/O.

Operators decide which nodes are out of service. Self-healing only records the consequences: a drain
has finished, a drained node is a member of a group after all, or an implicitly drained node is in
use again.
"""

from shardctrler.setting_types import NodeState
from shardkv.cluster.healing.cluster_view import ClusterView, NodeView


def state_updates(view: ClusterView) -> dict[str, NodeState]:
    """Return the nodes whose recorded state is out of date, each with its new state."""
    members = {member.node for group in view.groups for member in group.members}
    updates = {}
    for node in view.nodes:
        if node.node not in members:
            if node.state is NodeState.DRAINING and _is_empty(node, view):
                updates[node.node] = NodeState.DRAINED
        elif node.state is NodeState.DRAINED:
            updates[node.node] = NodeState.DRAINING
        elif node.state is NodeState.VACATED:
            updates[node.node] = NodeState.ACTIVE
    return updates


def _is_empty(node: NodeView, view: ClusterView) -> bool:
    """Return whether it is certain that no group needs a node that no leader lists as a member."""
    if node.running:
        held = dict(node.replicas)
        return not any(group.gid in held for group in view.groups)
    return all(group.leader and group.settled for group in view.groups)
