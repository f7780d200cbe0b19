"""The RPCs that spread and read cluster events, encoded as in `shardkv.protocol.admin`.

The controller's leader calls `admin.news` to report changes in the health of nodes. `admin.events`
takes an empty request and returns a node's event log. Older nodes reject both, and callers continue
without them.
"""

from typing import Final, NamedTuple

RECENT_EVENTS: Final = "admin.news"
EVENTS: Final = "admin.events"


class NodeEvent(NamedTuple):
    """A change in a node's health, as observed by the controller's leader."""

    node: str
    kind: str  # "silent", "back", "full", "roomy", "slow" or "quick"
    ago_ms: int


class RecentEvents(NamedTuple):
    """The request of `admin.news`: recent changes in the health of nodes."""

    events: tuple[NodeEvent, ...]


class Events(NamedTuple):
    """A node's event log, with each event as a JSON document."""

    documents: tuple[str, ...]
