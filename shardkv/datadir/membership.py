"""What the directories of a stopped local cluster reveal about its current members.

`cluster.yaml` lists the initial nodes, and each node saves the controller's last list of registered
nodes. A node that was down may have an outdated list, so only the controller can confirm a result.
"""

from pathlib import Path
from typing import NamedTuple

from raft.errors import DataUnusable
from shardkv.datadir import cluster_file, location_check, node_directory
from shardkv.datadir.cluster_file import ClusterFile


class KnownMembership(NamedTuple):
    """How the registered nodes appear to differ from those in `cluster.yaml`."""

    forgotten: tuple[str, ...]
    """Nodes in the file that are missing from some node's list."""
    joined: tuple[str, ...]
    """Nodes that are in some node's list but not in the file."""


def known_membership(data: Path, file: ClusterFile) -> KnownMembership:
    """Compare the cluster file with the lists that the nodes under `data` have saved."""
    if not location_check.is_present(data / cluster_file.BOOTSTRAPPED):
        return KnownMembership((), ())  # The nodes may not have registered yet.
    saved = (_registered(directory, file.cluster) for directory in sorted(data.iterdir()))
    lists = [names for names in saved if names]
    return KnownMembership(
        forgotten=tuple(name for name in file.nodes if any(name not in one for one in lists)),
        joined=tuple(sorted({name for one in lists for name in one} - file.nodes.keys())),
    )


def _registered(directory: Path, cluster: str) -> list[str]:
    """Return the names that a node of this cluster has saved, or none for any other path."""
    try:
        lines = (directory / node_directory.NODES_FILE).read_text(encoding="utf-8").splitlines()
        if node_directory.identity(directory).cluster.hex() != cluster:
            return []
    except (OSError, UnicodeDecodeError, DataUnusable):
        return []  # The list is only a cache, and a damaged node reports its own errors.
    return [words[0] for line in lines if (words := line.split())]
