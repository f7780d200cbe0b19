"""Where the nodes of a cluster keep their data, and so what starts them again.

When nodes are down, the others are asked for that. `shardkv/node/peer_directories.py` says how they
know.

Method `admin.homes`: an empty question, answered by `NodeLocations`. Older nodes refuse it, and
whoever asks does without.
"""

import shlex
from typing import Final, NamedTuple

HOMES: Final = "admin.homes"


class NodeLocation(NamedTuple):
    """A node, where it takes clients' calls, and its directory."""

    node: str
    client: str
    directory: str

    @property
    def command(self) -> str:
        """What starts the node."""
        return shlex.join(["shardkv", "node", "--data", self.directory])


class NodeLocations(NamedTuple):
    """What is known of the nodes' directories."""

    nodes: tuple[NodeLocation, ...]
