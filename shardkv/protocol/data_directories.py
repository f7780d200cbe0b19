"""The `admin.homes` RPC, which reports the data directory of each node.

When a node is down, the others are queried for its directory, which gives the command that restarts
it. `shardkv/node/peer_directories.py` explains how they learn it.

The request is empty and the reply is `NodeLocations`. Older nodes reject the RPC, and callers
continue without it.
"""

import shlex
from typing import Final, NamedTuple

DATA_DIRECTORIES: Final = "admin.homes"


class NodeLocation(NamedTuple):
    """A node's name, client address and data directory."""

    node: str
    client: str
    directory: str

    @property
    def command(self) -> str:
        """The shell command that starts the node."""
        return shlex.join(["shardkv", "node", "--data", self.directory])


class NodeLocations(NamedTuple):
    """The known data directories of the cluster's nodes."""

    nodes: tuple[NodeLocation, ...]
