"""What a node knows of the directories of the others.

It knows its own directory, and `shardkv up` has written those of the others into the `cluster.yaml`
beside it. Of nodes that were made in another way it knows where they answered: how they are started
is not its to know.
"""

from pathlib import Path
from typing import Final

from shardkv.datadir import cluster_file
from shardkv.protocol.data_directories import NodeLocation, NodeLocations
from shardkv.settings.table import ConfigError

NODES_FILE: Final = "nodes"
"""In a node's directory: the nodes that the controller named last."""


def locations_in_cluster_file(file: cluster_file.ClusterFile) -> NodeLocations:
    """The homes that a cluster's file names."""
    return NodeLocations(
        tuple(NodeLocation(node, at.client, at.data) for node, at in file.nodes.items())
    )


def known_locations(directory: Path, own: NodeLocation, cluster: bytes) -> NodeLocations:
    """What the node of a directory knows.

    The file beside it counts only if it speaks of this node, here, and of its cluster: a directory
    may have been moved or copied.
    """
    path = directory.parent / cluster_file.NAME
    if path.exists():
        try:
            file = cluster_file.read(path)
        except ConfigError:  # it is people's to edit, and says what is wrong when `up` reads it
            return NodeLocations((own,))
        place = file.nodes.get(own.node)
        if file.cluster == cluster.hex() and place is not None and Path(place.data) == directory:
            return locations_in_cluster_file(file)
    return NodeLocations((own,))


class PeerDirectories:
    """What a node knows of all nodes, also before it has heard the controller."""

    def __init__(self, directory: Path, own: NodeLocation, cluster: bytes) -> None:
        self._given = directory, own, cluster
        self._known: tuple[NodeLocation, ...] | None = None

    def known(self) -> tuple[NodeLocation, ...]:
        """The nodes; `directory` is "" where it is not known."""
        if self._known is None:  # read once it is asked for: while all is well nobody asks
            self._known = known_locations(*self._given).nodes
        homes = {home.node: home for home in self._known}
        return (*self._known, *(one for one in self._registered() if one.node not in homes))

    def _registered(self) -> list[NodeLocation]:
        """Those that the controller named last, in this life or an earlier one."""
        try:
            lines = (self._given[0] / NODES_FILE).read_text(encoding="utf-8").splitlines()
        except (OSError, UnicodeDecodeError):
            return []
        found = [line.split() for line in lines]
        return [NodeLocation(words[0], words[1], "") for words in found if len(words) > 1]
