"""What a node knows about the addresses and data directories of its peers.

A node knows its own directory, and `shardkv up` lists the others in the `cluster.yaml` next to it.
For nodes that were created in any other way, it knows only their last addresses, not how to start
them.
"""

from collections.abc import Collection, Iterable
from pathlib import Path

from raft.errors import DataUnusable
from shardkv.datadir import cluster_file, node_directory
from shardkv.datadir.node_directory import NODES_FILE
from shardkv.protocol.admin import NodeLocation
from shardkv.settings.endpoints import RecordedEndpoints
from shardkv.settings.table import ConfigError


def endpoints_of_nodes(addresses: Iterable[str], nodes: Collection[Path]) -> RecordedEndpoints:
    """Return addresses that must belong to the cluster of one of these node directories."""
    clusters, names = [], []
    for directory in nodes:
        try:
            clusters.append(node_directory.identity(directory).cluster)
            names.append(str(directory))
        except DataUnusable, OSError:  # One damaged node must not hide the others.
            names.append(f"{directory} (whose cluster ID cannot be read)")
    return RecordedEndpoints.of(addresses, clusters, ", ".join(names))


def locations_in_cluster_file(file: cluster_file.ClusterFile) -> tuple[NodeLocation, ...]:
    """Return the node locations listed in a cluster file."""
    return tuple(NodeLocation(node, at.client, at.data) for node, at in file.nodes.items())


def known_locations(directory: Path, own: NodeLocation, cluster: bytes) -> tuple[NodeLocation, ...]:
    """Return the node locations known to the node in `directory`.

    The directory may have been moved or copied, so the neighboring cluster file is used only if it
    has the same cluster ID and lists this node at this path.
    """
    try:
        file = cluster_file.read(directory.parent / cluster_file.NAME)
    except ConfigError:  # Only a cluster of `up` has the file, and `up` reports its errors.
        return (own,)
    listed = file.nodes.get(own.node)
    if file.cluster == cluster.hex() and listed is not None and Path(listed.data) == directory:
        return locations_in_cluster_file(file)
    return (own,)


class PeerDirectories:
    """The locations of all nodes, available even before the controller has responded."""

    def __init__(self, directory: Path, own: NodeLocation, cluster: bytes) -> None:
        self._given = directory, own, cluster
        self._known: tuple[NodeLocation, ...] | None = None

    def known(self) -> tuple[NodeLocation, ...]:
        """Return the known nodes. `directory` is "" if it is unknown."""
        if self._known is None:  # read lazily, because a healthy cluster never needs it
            self._known = known_locations(*self._given)
        names = {location.node for location in self._known}
        # The controller last reported these, possibly before a restart.
        saved = node_directory.read_nodes_file(self._given[0] / NODES_FILE).items()
        others = [NodeLocation(node, at[0], "") for node, at in saved if at and node not in names]
        return (*self._known, *others)
