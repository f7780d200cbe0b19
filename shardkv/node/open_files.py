"""Connection limits derived from the process's limit on open files.

Connections and LevelDB tables both use file descriptors, and a node whose storage cannot open a
file must exit. The ports together therefore get only part of the limit.
"""

from typing import Final, NamedTuple

from labrpc.limits import CONNECTIONS_MAX, RESERVED_CONNECTIONS, PortLimits

FILES_RECOMMENDED: Final = 65536
"""The limit at which the client port can accept its maximum number of connections."""
FILES_MIN: Final = 1024
"""The minimum limit with which a node starts."""
TABLES_MAX: Final = 1256
"""Maximum number of tables that the two databases keep open.

LevelDB uses no more than a fifth of the process's limit.
"""
OTHER_FILES: Final = 100
"""Descriptors reserved for logs, files being written, Python and gRPC."""
PEERS_MAX: Final = 1024
HTTP_MAX: Final = 1024
HTTP_PENDING_MIN: Final = 16
HTTP_PENDING_MAX: Final = 8192


class ConnectionLimits(NamedTuple):
    """The connection limit of each port."""

    clients: PortLimits
    peers: PortLimits
    http: int


def _files_for_ports(files: int) -> int:
    return files - min(files // 5, TABLES_MAX) - OTHER_FILES


def pending_http_limit(files: int) -> int:
    """Return how many connections may wait for the HTTP server. They use the rest of its share."""
    unused = 2 * _files_for_ports(files) // 16 - HTTP_MAX
    return min(max(unused, HTTP_PENDING_MIN), HTTP_PENDING_MAX)


def connection_limits(files: int, *, tls: bool) -> ConnectionLimits:
    """Divide the available file descriptors among the ports.

    Each client or peer uses two: a gRPC connection and a direct connection. With TLS, one more
    descriptor is allowed for a connection that is still in its handshake.
    """
    each = 3 if tls else 2
    left = _files_for_ports(files)
    # Outgoing peer connections get 2 of the 16 shares, the same as incoming ones.
    peers = min(PEERS_MAX, 2 * left // (16 * each))
    reserved = min(RESERVED_CONNECTIONS, left // (16 * each))
    http = min(HTTP_MAX, 2 * left // 16)
    clients = min(CONNECTIONS_MAX, 9 * left // (16 * each))
    return ConnectionLimits(
        PortLimits(connections_max=clients, reserved_connections=reserved),
        PortLimits(connections_max=peers, reserved_connections=0),
        http,
    )
