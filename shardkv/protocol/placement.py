"""Messages with which the healer checks a step's preconditions.

They are encoded like the messages in `admin.py`.
"""

from typing import Final, NamedTuple

CHECK_PEERS: Final = "admin.check_peers"
"""Ask a node which other nodes it can reach at their registered addresses."""
CHECK_DRAIN_MOVE: Final = "admin.check_drain_move"
"""Ask the controller's leader whether a move that `ctl drain` has chosen is safe."""
PING: Final = "peer.ping"
"""A call that both ports answer. The request is `Empty`, and the reply is `Pong`."""


class Volume(NamedTuple):
    """The file system that holds a node's data directory."""

    id: str  # shared by exactly the nodes on this file system; "" if unknown
    free_bytes: int
    total_bytes: int
    reserved_bytes: int  # the free space that the node needs to accept client writes


class PeerCheck(NamedTuple):
    """The request of `CHECK_PEERS`."""

    nodes: tuple[str, ...]


class PeerCheckResult(NamedTuple):
    """The reply to `CHECK_PEERS`."""

    unreachable: tuple[str, ...]  # the nodes that did not respond to `PING` under their name


class DrainMove(NamedTuple):
    """The request of `CHECK_DRAIN_MOVE`."""

    gid: int
    source: str
    target: str


class DrainMoveResult(NamedTuple):
    """The reply to `CHECK_DRAIN_MOVE`."""

    objection: str  # "" if the healer has none, or has not observed the replica
    is_about_spread: int = 0  # 1 if it concerns only failure domains, which other moves can change


class Pong(NamedTuple):
    """The reply to `PING`."""

    node: str
    is_overloaded: int = 0  # 1 if the node is shedding load, or its event loop lags
