"""Cordon and uncordon nodes, and reject out-of-service nodes as replica targets.

`shardctrler/settings.py` stores the states, `drain.py` empties nodes, and
`shardkv/node/placement_guard.py` enforces the states when commands race.
"""

from collections.abc import Collection, Iterable, Sequence

from shardctrler.client import ControllerClient
from shardctrler.setting_types import NodeState
from shardctrler.settings import is_migrated, record_of, state_of, states_in
from shardctrler.types import Directory
from shardkv.cluster.admin.operator import MembersRefused, UnknownNode


class NodeCordoned(MembersRefused):
    """A node that is cordoned, draining or drained was named as a target."""

    def __init__(self, node: str, state: NodeState) -> None:
        super().__init__(
            f"node {node} is {state.label} and does not accept new replicas or leadership",
            f"choose another node, or run `shardkv ctl uncordon {node}` first",
        )


def check_targets(directory: Directory, nodes: Iterable[str]) -> None:
    """Raise `NodeCordoned` if one of the nodes must not be given a replica."""
    for node in nodes:
        if (state := state_of(directory, node)).refuses_replicas:
            raise NodeCordoned(node, state)


def check_registered(known: Collection[str], nodes: Iterable[str]) -> None:
    """Raise `UnknownNode` if one of the nodes is not registered."""
    for node in nodes:
        if node not in known:
            raise UnknownNode(node, sorted(known))


def out_of_service(directory: Directory) -> frozenset[str]:
    """Return the registered nodes that are not active."""
    states = states_in(directory)
    return frozenset(node for node, state in states.items() if state is not NodeState.ACTIVE)


def states_after_cordon(directory: Directory, nodes: Sequence[str]) -> dict[str, NodeState]:
    """Return the states that `ctl cordon` gives to the nodes. It never cancels a drain.

    Raises:
        UnknownNode: one of the nodes is not registered.
    """
    check_registered(directory.nodes, nodes)
    before = {node: state_of(directory, node) for node in nodes}
    return {
        node: state if state.must_be_empty else NodeState.CORDONED for node, state in before.items()
    }


def states_after_uncordon(directory: Directory, nodes: Sequence[str]) -> dict[str, NodeState]:
    """Return the states that `ctl uncordon` gives to the nodes.

    Raises:
        UnknownNode: one of the nodes is not registered.
    """
    check_registered(directory.nodes, nodes)
    return dict.fromkeys(nodes, NodeState.ACTIVE)


def states_after_migration(directory: Directory, emptied: Iterable[str]) -> dict[str, NodeState]:
    """Return the states that the migration from a release without node states assigns.

    Releases up to 0.3.0 treated every node that had lost all its replicas as drained. The migration
    records that once, so that an upgrade does not refill a node that is about to be stopped. After
    the migration, nothing is inferred from a node being empty.

    Args:
        emptied: Running nodes that once held a replica and hold none now.
    """
    if is_migrated(directory):
        return {}
    return {node: NodeState.VACATED for node in emptied if record_of(directory, node) is None}


async def record_vacated(client: ControllerClient, node: str, *, timeout: float) -> None:
    """Record that `ctl replace` has emptied a running node, unless the node is out of service."""

    def decide(directory: Directory) -> dict[str, NodeState]:
        is_active = node in directory.nodes and state_of(directory, node) is NodeState.ACTIVE
        return {node: NodeState.VACATED} if is_active else {}

    await client.set_node_states(decide, timeout=timeout)
