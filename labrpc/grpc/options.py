"""The settings that we give gRPC, and why. The names are those of gRPC core."""

from typing import Final

from labrpc.limits import (
    HANDSHAKE_SECONDS,
    KEEPALIVE_ANSWER_SECONDS,
    KEEPALIVE_SECONDS,
    MESSAGE_BYTES_MAX,
    RECONNECT_CONNECT_MILLISECONDS,
    RECONNECT_INITIAL_MILLISECONDS,
    RECONNECT_MAX_MILLISECONDS,
    STREAMS_A_CONNECTION_MAX,
    PortLimits,
)

Options = tuple[tuple[str, int], ...]

_BOTH: Final[Options] = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.keepalive_time_ms", int(KEEPALIVE_SECONDS * 1000)),
    ("grpc.keepalive_timeout_ms", int(KEEPALIVE_ANSWER_SECONDS * 1000)),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),  # 0: no bound, so that silent peers stay connected
)

CLIENT: Final[Options] = (
    *_BOTH,
    # By default a peer that was down for 90 s is tried again only after 16 s.
    ("grpc.initial_reconnect_backoff_ms", RECONNECT_INITIAL_MILLISECONDS),
    ("grpc.min_reconnect_backoff_ms", RECONNECT_CONNECT_MILLISECONDS),
    ("grpc.max_reconnect_backoff_ms", RECONNECT_MAX_MILLISECONDS),
    # Each channel has a connection of its own: bulk frames never share one with others, and to
    # close a channel closes its connection.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),  # http_proxy in the environment is not meant for peers
    # How soon a host's name may be looked up again, to find a node that has moved. By default that
    # takes 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", RECONNECT_MAX_MILLISECONDS),
    ("grpc.enable_retries", 0),  # only the caller knows what may be repeated
)

CLOSE_WHEN_IDLE: Final[Options] = (
    ("grpc.max_connection_idle_ms", RECONNECT_MAX_MILLISECONDS // 3),
)
"""For a port whose peers always keep a stream open. A peer of version 0.3.0 or earlier retries a
refused stream on the same connection, and resolves the name again only once that is closed. gRPC
takes up to twice this time, which is still less than that peer's longest pause between retries."""


def server(limits: PortLimits) -> Options:
    """The settings of a listening port."""
    return (
        *_BOTH,
        # By default a second server binds the same port, and takes half of its connections.
        ("grpc.so_reuseport", 0),
        (
            "grpc.max_allowed_incoming_connections",
            limits.connections_max + limits.reserved_connections,
        ),
        ("grpc.max_concurrent_streams", STREAMS_A_CONNECTION_MAX),
        # By default streams that have ended still count until gRPC has cleaned up behind them. Then
        # a client that keeps to the bound, and sends another call after each answer, has up to half
        # of its calls refused. Without this protection a flood of streams that are reset at once
        # is still bounded (measured: it takes 80 MB more).
        ("grpc.http.overload_protection", 0),
        ("grpc.server_handshake_timeout_ms", int(HANDSHAKE_SECONDS * 1000)),
        # Clients may ask for signs of life twice as often as ours do.
        ("grpc.http2.min_ping_interval_without_data_ms", int(KEEPALIVE_SECONDS * 500)),
    )
