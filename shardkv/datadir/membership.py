"""What the directories of a stopped local cluster reveal about its current members.

`cluster.yaml` lists the initial nodes, and each node saves the controller's last list of registered
nodes. A node that was down may have an outdated list, so only the controller can confirm a result.
"""

from pathlib import Path
from typing import NamedTuple

from raft import file_checks
from raft.errors import DataUnusable
from shardkv.datadir import cluster_file, location_check, node_directory
from shardkv.datadir.cluster_file import ClusterFile


class KnownMembership(NamedTuple):
    """How the registered nodes appear to differ from those in `cluster.yaml`."""

    forgotten: tuple[str, ...]
    """Nodes that are missing from some node's list, whether they are in the file or joined."""
    joined: dict[str, str]
    """The client address of each node that is in some node's list but not in the file."""


def known_membership(data: Path, file: ClusterFile) -> KnownMembership:
    """Compare the cluster file with the lists that the nodes under `data` have saved."""
    if not location_check.is_present(data / cluster_file.BOOTSTRAPPED):
        return KnownMembership((), {})  # The nodes may not have registered yet.
    saved = {path.name: _registered(path, file.cluster) for path in sorted(data.iterdir())}
    lists = {owner: nodes for owner, nodes in saved.items() if nodes}
    forgotten = [name for name in file.nodes if any(name not in one for one in lists.values())]
    # The list of a forgotten node lacks every node that joined after it stopped.
    current = [one for owner, one in lists.items() if owner not in forgotten] or [*lists.values()]
    joined = {name: at for one in current for name, at in one.items() if name not in file.nodes}
    forgotten += [name for name in joined if any(name not in one for one in current)]
    return KnownMembership(tuple(forgotten), dict(sorted(joined.items())))


def holds_node(directory: Path, name: str, cluster: str) -> bool:
    """Return whether `directory` provably belongs to this node of this cluster."""
    try:
        if not node_directory.exists(directory):
            return False
        owner = node_directory.identity(directory)
    except OSError, DataUnusable:
        return False  # The node reports the error when it is started manually.
    return (owner.node, owner.cluster.hex()) == (name, cluster)


def _registered(directory: Path, cluster: str) -> dict[str, str]:
    """Return the client addresses that a node of this cluster has saved, or {} for other paths."""
    file = directory / node_directory.NODES_FILE
    try:
        if (
            not file_checks.exists(file)
            or node_directory.identity(directory).cluster.hex() != cluster
        ):
            return {}
    except OSError, DataUnusable:
        return {}  # The list is only a cache, and a damaged node reports its own errors.
    return {node: "".join(at[:1]) for node, at in node_directory.read_nodes_file(file).items()}
