"""The data directory of a node.

When a node is down, the others are queried for its directory, which gives the command that restarts
it. `shardkv/datadir/peer_directories.py` explains how they learn it.
"""

import shlex
from typing import NamedTuple


class NodeLocation(NamedTuple):
    """A node's name, client address and data directory."""

    node: str
    client: str
    directory: str

    @property
    def command(self) -> str:
        """The shell command that starts the node."""
        return shlex.join(["shardkv", "node", "--data", self.directory])
