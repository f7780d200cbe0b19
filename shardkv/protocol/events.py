"""The RPCs that spread and read cluster events, encoded as in `shardkv.protocol.admin`.

The controller's leader calls `admin.news` to report changes in the health of nodes. Any node calls
`admin.share_events` with the other events that only it can observe. `admin.events` takes an empty
request and returns a node's event log. Older nodes reject some or all of these RPCs, and callers
continue without them.
"""

from typing import Final, NamedTuple

RECENT_EVENTS: Final = "admin.news"
EVENTS: Final = "admin.events"
SHARE_EVENTS: Final = "admin.share_events"
SENT_BYTES: Final = "admin.sent_bytes"


class NodeEvent(NamedTuple):
    """A change in a node's health, as observed by the controller's leader."""

    node: str
    kind: str  # "silent", "back", "full", "roomy", "slow" or "quick"
    ago_ms: int


class RecentEvents(NamedTuple):
    """The request of `admin.news`: recent changes in the health of nodes."""

    events: tuple[NodeEvent, ...]


class SharedEvent(NamedTuple):
    """An event for the receiver's log. See `shardkv.diagnosis.events.Event`."""

    key: tuple[str, ...]
    kind: str
    text: str
    details: str  # a JSON object
    ago_ms: int


class SharedEvents(NamedTuple):
    """The request of `admin.share_events`. The reply is `Ack`."""

    events: tuple[SharedEvent, ...]


class SentBytesRequest(NamedTuple):
    """The request of `admin.sent_bytes`."""

    config: int


class SentBytesReply(NamedTuple):
    """The bytes of shard data that a node has sent for the migration of one configuration."""

    size: int
    is_complete: int  # 0 if the process started after the configuration was created


class Events(NamedTuple):
    """A node's event log, with each event as a JSON document."""

    documents: tuple[str, ...]
