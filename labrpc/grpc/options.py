"""gRPC channel and server options, under their gRPC core names, with the reason for each."""

from typing import Final

from labrpc.limits import (
    CONNECT_SECONDS,
    HANDSHAKE_SECONDS,
    KEEPALIVE_SECONDS,
    KEEPALIVE_TIMEOUT_SECONDS,
    MESSAGE_BYTES_MAX,
    RECONNECT_INITIAL_MILLISECONDS,
    RECONNECT_MAX_MILLISECONDS,
    STREAMS_PER_CONNECTION_MAX,
    PortLimits,
)

Options = tuple[tuple[str, int], ...]

_COMMON: Final[Options] = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.keepalive_time_ms", int(KEEPALIVE_SECONDS * 1000)),
    ("grpc.keepalive_timeout_ms", int(KEEPALIVE_TIMEOUT_SECONDS * 1000)),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),  # 0 means no limit, so that idle peers stay connected
)

CLIENT: Final[Options] = (
    *_COMMON,
    # gRPC applies this timeout to pings, even while data arrives. A ping can queue behind a large
    # message, so it must be sent only to a silent peer: heartbeats postpone keepalive pings, and a
    # fixed window replaces the pings that size the window. Without heartbeats, a connection closes
    # after 18 s of silence, which is enough to send 1 MiB at 64 KiB/s. Clients send no heartbeats,
    # so servers keep gRPC's default of 60 s.
    ("grpc.http2.ping_timeout_ms", 8000),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", MESSAGE_BYTES_MAX),
    ("grpc.http2.max_frame_size", MESSAGE_BYTES_MAX),
    # By default, a peer that was down for 90 s is retried only after 16 s.
    ("grpc.initial_reconnect_backoff_ms", RECONNECT_INITIAL_MILLISECONDS),
    ("grpc.max_reconnect_backoff_ms", RECONNECT_MAX_MILLISECONDS),
    # Despite its name, this is the timeout of an attempt. It does not lengthen the backoff.
    ("grpc.min_reconnect_backoff_ms", int(CONNECT_SECONDS * 1000)),
    # Give each channel its own connection, so that bulk frames never share one with other traffic
    # and closing a channel closes its connection.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),  # an http_proxy in the environment is not meant for peers
    # The minimum interval between DNS lookups, which determines how soon a node that has moved is
    # found. The default is 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", RECONNECT_MAX_MILLISECONDS),
    ("grpc.enable_retries", 0),  # only the caller knows what is safe to retry
)

TYPED_HANDSHAKE_SECONDS: Final = 60.0
"""The time for the TLS and HTTP/2 handshakes on a port with the typed service.

A connection may start suspended (`server/flood_guard.py`), and if many timed out together, their
clients would flood the port again. Silent connections are still closed when the port is full.
"""


def server(limits: PortLimits, *, is_typed: bool = False) -> Options:
    """Return the options for a listening port."""
    handshake_seconds = TYPED_HANDSHAKE_SECONDS if is_typed else HANDSHAKE_SECONDS
    return (
        *_COMMON,
        # By default, a second server can bind the same port and take half of its connections.
        ("grpc.so_reuseport", 0),
        (
            "grpc.max_allowed_incoming_connections",
            limits.connections_max + limits.reserved_connections,
        ),
        ("grpc.max_concurrent_streams", STREAMS_PER_CONNECTION_MAX),
        # By default, finished streams count against the limit until gRPC has cleaned them up. A
        # client that respects the limit and sends a new call after each response then has up to
        # half of its calls rejected. Without this protection, a flood of immediately reset streams
        # still has a limited cost, measured at 80 MB of additional memory.
        ("grpc.http.overload_protection", 0),
        ("grpc.server_handshake_timeout_ms", int(handshake_seconds * 1000)),
        # Allow keepalive pings twice as often as this package's clients send them.
        ("grpc.http2.min_ping_interval_without_data_ms", int(KEEPALIVE_SECONDS * 500)),
    )
