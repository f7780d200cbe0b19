"""The RPC that spreads cluster events, encoded as in `shardkv.protocol.admin`."""

from typing import Final, NamedTuple

SHARE_EVENTS: Final = "admin.share_events"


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
