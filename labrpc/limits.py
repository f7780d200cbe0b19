"""Transport limits and timeouts. Sizes are in bytes and times in seconds, unless named otherwise.

Work that would exceed a limit is rejected with a reason, or dropped and counted, so that overload
cannot exhaust a process's memory.
"""

from dataclasses import dataclass, fields
from typing import Final

MIB: Final = 1024 * 1024

BODY_BYTES_MAX: Final = 4 * MIB
"""Maximum size of a request body, a response body or a channel frame."""

MESSAGE_BYTES_MAX: Final = BODY_BYTES_MAX + 64 * 1024
"""Maximum size of a gRPC message: the largest body plus its envelope."""

BATCH_BYTES_MAX: Final = MIB
"""Maximum size of a batch of requests, responses or frames. A larger item is sent alone."""

BATCH_ITEMS_MAX: Final = 1024
"""Maximum number of requests, responses or frames in one message.

Empty items take almost no space, so a size limit alone would allow a million in a small message.
"""

METHOD_BYTES_MAX: Final = 256
"""Maximum length of a method name in UTF-8."""

CHANNEL_QUEUED_BYTES_MAX: Final = 16 * MIB
"""Maximum size of one channel's send queue. A frame that does not fit is dropped."""

CONNECTIONS_MAX: Final = 4096
"""Maximum number of client connections on one port."""

RESERVED_CONNECTIONS: Final = 256
"""Additional connections that a port reserves for nodes and operators."""

CLIENT: Final = "clerk"
"""The sender name of clients.

There can be any number of clients, so only they are rejected at the connection limit.
"""

STREAMS_PER_CONNECTION_MAX: Final = 128
"""Maximum number of concurrent gRPC streams per connection. This transport needs two."""

CONNECTION_OPERATIONS_MAX: Final = 1024
"""Maximum number of in-flight calls per connection."""

CONNECTION_BYTES_MAX: Final = 16 * MIB
"""Maximum total body size of the in-flight calls on one connection."""

NODE_OPERATIONS_MAX: Final = 8192
"""Maximum number of in-flight calls on one port, across all connections."""

NODE_BYTES_MAX: Final = 512 * MIB
"""Maximum total body size on one port.

Requests count until they finish, and responses until they are written to the caller.
"""

RESPONSE_READ_SECONDS_MAX: Final = 30.0
"""Time that a caller has to read one batch of responses before it is disconnected."""

RECONNECT_INITIAL_MILLISECONDS: Final = 100
RECONNECT_MAX_MILLISECONDS: Final = 1000
"""The initial and the maximum backoff between connection attempts."""

CONNECT_SECONDS: Final = 2.0
"""Timeout of one gRPC connection attempt, which takes three round trips: TCP, TLS and HTTP/2.

Linux repeats a SYN after 1 s and then after 2 s more, so a longer attempt would be slower to find a
machine that has come back.
"""

STREAM_IDLE_SECONDS: Final = 30.0
"""Idle timeout for a streaming call of the typed service.

A client that reads or sends nothing for this long is disconnected to free its slot for others.
"""

STREAM_RATE_MIN: Final = 32 * 1024
"""Minimum transfer rate of a stream, in bytes per second.

gRPC reports only complete messages, so the idle timeout is extended for larger messages.
"""

KEEPALIVE_SECONDS: Final = 10.0
"""Idle time after which a connection sends a keepalive ping."""

KEEPALIVE_TIMEOUT_SECONDS: Final = 3.0
"""Time to wait for a response to a keepalive before closing the connection."""

HEARTBEAT_SECONDS: Final = 4.0
"""Interval between a stream's heartbeats. Unlike a ping, a heartbeat cannot come from a proxy."""

SILENT_INTERVALS_MAX: Final = 3
"""A stream is replaced after this many such intervals without a message from its peer.

Intervals are counted, instead of seconds, so that a pause of this process counts only once.
"""

HANDSHAKE_SECONDS: Final = 5.0
"""Time in which a new connection must complete its handshake."""

DIAL_SECONDS: Final = 1.0
"""Time after which a channel that is still connecting drops all frames until it is connected."""

UNUSED_SECONDS: Final = 60.0
"""Time after which the transport stops reconnecting to an unreachable, unused address."""

UNARY_SECONDS_MAX: Final = 30.0
"""The default and maximum deadline of a typed call."""

CLOSE_GRACE_SECONDS: Final = 2.0
"""How long running handlers may continue after a port starts closing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PortLimits:
    """The limits of one listening port. The peer port and the client port each have their own."""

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
