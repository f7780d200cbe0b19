"""The RPCs that spread and read cluster events, encoded as in `shardkv.protocol.admin`.

The controller's leader calls `admin.news` to report changes in the health of nodes. `admin.events`
takes an empty request and returns a node's event log. Older nodes reject both, and callers continue
without them.
"""

from typing import Final, NamedTuple

NEWS: Final = "admin.news"
EVENTS: Final = "admin.events"


class NodeEvent(NamedTuple):
    """What happened to a node, as the controller's leader saw it."""

    node: str
    what: str  # "silent", "back", "full", "roomy", "slow" or "quick"
    ago_ms: int


class RecentEvents(NamedTuple):
    """What happened lately."""

    notices: tuple[NodeEvent, ...]


class Events(NamedTuple):
    """A node's event log, each event as JSON."""

    documents: tuple[str, ...]
