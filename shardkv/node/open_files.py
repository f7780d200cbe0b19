"""How many connections a node takes, by how many files the system lets its process open.

A connection takes a file as much as a table of LevelDB does, and a node whose storage gets none
must end. So the ports together get less than there are.
"""

import resource
from contextlib import suppress
from typing import Final, NamedTuple

from labrpc.limits import CONNECTIONS_MAX, RESERVED_CONNECTIONS, PortLimits

FILES_WANTED: Final = 65536
"""With so many as many clients may connect as a port takes."""
FILES_MIN: Final = 1024
"""With fewer a node does not start."""
TABLES_MAX: Final = 1256
"""Tables that the two databases keep open at most. LevelDB keeps no more than a fifth of what the
process may open."""
OTHER_FILES: Final = 100
"""Logs, what is being written, Python's and gRPC's own."""
PEERS_MAX: Final = 1024
HTTP_MAX: Final = 1024


class ConnectionLimits(NamedTuple):
    """What the ports get."""

    clients: PortLimits
    peers: PortLimits
    http: int


def open_file_limit() -> int:
    """How many files this process may open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft if soft != resource.RLIM_INFINITY else 2**30


def raise_open_file_limit() -> int:
    """Raise the limit as far as the system lets this process, and return it.

    The usual one is low for the sake of programs that use `select`, which this is none of.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with suppress(ValueError, OSError):  # macOS and some sandboxes refuse; keep the limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return open_file_limit()


def connection_limits(files: int, *, tls: bool) -> ConnectionLimits:
    """Divide what the process may open among its ports.

    A partner takes two: gRPC's connection and a direct one. With TLS there may be as many again
    whose handshake is not over.
    """
    each = 3 if tls else 2
    left = files - min(files // 5, TABLES_MAX) - OTHER_FILES
    # Of 16 parts the connections to other nodes have two, as many as come from them.
    peers = min(PEERS_MAX, 2 * left // (16 * each))
    reserved = min(RESERVED_CONNECTIONS, left // (16 * each))
    http = min(HTTP_MAX, 2 * left // 16)
    clients = min(CONNECTIONS_MAX, 9 * left // (16 * each))
    return ConnectionLimits(
        PortLimits(connections_max=clients, reserved_connections=reserved),
        PortLimits(connections_max=peers, reserved_connections=0),
        http,
    )
