"""Bounds of the wire, all in one place: sizes in bytes, times in seconds unless a name says more.

What would exceed a bound is refused with a reason, or dropped and counted: no process runs out of
memory instead.
"""

from dataclasses import dataclass, fields
from typing import Final

MIB: Final = 1024 * 1024

BODY_BYTES_MAX: Final = 4 * MIB
"""The largest body of a call (either way) and the largest frame of a channel."""

MESSAGE_BYTES_MAX: Final = BODY_BYTES_MAX + 64 * 1024
"""The largest gRPC message: one body of the largest size with its envelope."""

PACK_BYTES_MAX: Final = MIB
"""Calls, answers or frames that gather share a message of up to this size; a larger one has one."""

PACK_ITEMS_MAX: Final = 1024
"""Calls, answers or frames in one message. Empty ones take next to no bytes, so sizes alone would
let a small message bring a million of them."""

METHOD_BYTES_MAX: Final = 256
"""The longest name of a method, in UTF-8."""

CHANNEL_QUEUED_BYTES_MAX: Final = 16 * MIB
"""Bytes that may wait in one channel; a frame that does not fit is dropped."""

CONNECTIONS_MAX: Final = 4096
"""Connections of clients that one port accepts."""

RESERVED_CONNECTIONS: Final = 256
"""Connections that one port accepts besides those, for nodes and operators."""

CLIENT: Final = "clerk"
"""What clients call themselves. There may be any number of them, so they alone are turned away when
there are too many."""

STREAMS_A_CONNECTION_MAX: Final = 128
"""Concurrent gRPC streams of one connection; our own transport needs two."""

CONNECTION_OPERATIONS_MAX: Final = 1024
"""Calls of one connection that may be in flight."""

CONNECTION_BYTES_MAX: Final = 16 * MIB
"""Bytes of the bodies of one connection's calls in flight."""

NODE_OPERATIONS_MAX: Final = 8192
"""Calls in flight at one port, over all its connections."""

NODE_BYTES_MAX: Final = 512 * MIB
"""Bytes of all bodies at one port: of requests until they are done, of answers until their callers
have taken them."""

ANSWER_SECONDS_MAX: Final = 30.0
"""A caller that takes longer than this to read one message of answers is cut off."""

RECONNECT_INITIAL_MILLISECONDS: Final = 100
RECONNECT_CONNECT_MILLISECONDS: Final = 400
"""How long gRPC's first attempt to connect may take, handshake included. It is short, because a
caller waits so long for a machine that hangs or is gone before it asks another one. Where the way
is long, each further attempt gets more time, up to the next bound."""
RECONNECT_MAX_MILLISECONDS: Final = 1000
"""The longest pause between two attempts to connect, and the most time that one gets."""

STREAM_PAUSE_SECONDS: Final = 30.0
"""How long a client of the typed service may take or send nothing in a stream of bytes. Then it is
cut off, for it has a place that others wait for."""

STREAM_RATE_MIN: Final = 32 * 1024
"""Bytes a second. gRPC tells of whole messages alone, so a longer one has more time."""

KEEPALIVE_SECONDS: Final = 10.0
"""If a connection has had no traffic for this long, the other side is asked for a sign of life."""

KEEPALIVE_ANSWER_SECONDS: Final = 3.0
"""If no sign of life comes within this time, the connection is given up."""

HANDSHAKE_SECONDS: Final = 5.0
"""A stranger that has not said a whole hello by then is dropped."""

DIAL_SECONDS: Final = 1.0
"""A channel that needs longer than this to connect drops all frames until it is connected."""

UNUSED_SECONDS: Final = 60.0
"""An address that is not connected, and was not spoken to for this long, is no longer dialled."""

UNARY_SECONDS_MAX: Final = 30.0
"""The deadline of a typed call whose client has set none, or one that is later than this."""

CLOSE_GRACE_SECONDS: Final = 2.0
"""How long running handlers may still take when a port closes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PortLimits:
    """What one listening port lets in. Peers and clients have a port each, and so limits each."""

    connections_max: int = CONNECTIONS_MAX
    reserved_connections: int = RESERVED_CONNECTIONS
    connection_operations_max: int = CONNECTION_OPERATIONS_MAX
    connection_bytes_max: int = CONNECTION_BYTES_MAX
    node_operations_max: int = NODE_OPERATIONS_MAX
    node_bytes_max: int = NODE_BYTES_MAX

    def __post_init__(self) -> None:
        for limit in fields(self):
            low = 0 if limit.name == "reserved_connections" else 1
            if (value := getattr(self, limit.name)) < low:
                raise ValueError(f"{limit.name} must be at least {low}, got {value}")
