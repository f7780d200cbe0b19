"""Dead peer detection that uses the kernel's TCP state to tell a dead machine from a busy process.

A busy process reads nothing. Its kernel accepts what fits, then advertises a zero window and keeps
responding to window probes. A dead or partitioned machine does not respond at all.
`TCP_USER_TIMEOUT` closes the connection in both cases, so it is not used.
"""

import asyncio
import math
import socket
from struct import Struct
from typing import Final, NamedTuple

from labrpc.limits import KEEPALIVE_TIMEOUT_SECONDS
from labrpc.system.sockets import set_keepalive, tcp_info

UNANSWERED_PINGS_MIN: Final = 2
"""Minimum number of unanswered retransmissions or probes, because a single packet may be lost."""
CHECK_SECONDS: Final = 1.0
"""Maximum interval between checks of a connection that has data in flight."""

_INFO: Final = Struct("=2x2B20x I 28x I 60x Q 16x I")
"""The layout of the fields that are needed from Linux's `tcp_info`.

They are retransmits, probes, unacked, last_ack_recv, bytes_acked and notsent.
"""
_LAST_DATA: Final = Struct("=16x I 24x I 4x I")
"""The layout of snd_mss, last_data_sent and last_data_recv in `tcp_info`."""


class UnackedData(NamedTuple):
    """The state of a connection that has unacknowledged data."""

    pings: int
    """The number of consecutive unanswered retransmissions or window probes."""
    silent_seconds: float
    """The time since the peer's machine last acknowledged anything."""
    acked_bytes: int = 0
    """The number of bytes that it has acknowledged since the connection opened."""

    @property
    def is_peer_dead(self) -> bool:
        """Whether the peer's machine is considered dead."""
        return (
            self.pings >= UNANSWERED_PINGS_MIN and self.silent_seconds >= KEEPALIVE_TIMEOUT_SECONDS
        )

    @property
    def next_check_seconds(self) -> float:
        """The delay until the next check, if the machine is not yet considered dead."""
        left = KEEPALIVE_TIMEOUT_SECONDS - self.silent_seconds
        return left if 0 < left < CHECK_SECONDS else CHECK_SECONDS


def socket_of(transport: asyncio.BaseTransport) -> socket.socket | None:
    """Return a transport's socket, or None if it has been closed.

    A transport can lose its socket before its protocol is notified that the connection is lost. It
    then reports None or a closed socket, depending on the event loop and on TLS.
    """
    connection: socket.socket | None = transport.get_extra_info("socket")
    return None if connection is None or connection.fileno() < 0 else connection


def unacked_data(connection: socket.socket | None) -> UnackedData | None:
    """Return the state of the data in flight on a connection.

    Returns None if nothing is in flight, if there is no socket, or if the system does not report
    it.
    """
    if connection is None:
        return None
    info = tcp_info(connection, _INFO.size)
    if len(info) < _INFO.size:  # an old kernel, or another system
        return None
    retransmits, probes, unacknowledged, silent_ms, acked, unsent = _INFO.unpack(info)
    if not unacknowledged and not unsent:
        return None
    return UnackedData(max(retransmits, probes), silent_ms / 1000, acked)


def quiet_seconds(connection: socket.socket) -> float:
    """Return the time since data was sent or received, or infinity if the system does not tell."""
    info = tcp_info(connection, _LAST_DATA.size)
    if len(info) < _LAST_DATA.size:
        return math.inf
    segment_size, sent_ms, received_ms = _LAST_DATA.unpack(info)
    # Linux always reports a segment size, so these zeros are a sandbox's and do not mean "now".
    if segment_size == sent_ms == received_ms == 0:
        return math.inf
    milliseconds: int = min(sent_ms, received_ms)
    return milliseconds / 1000


def enable_keepalive(connection: socket.socket | None, seconds: int = 1) -> None:
    """Enable TCP keepalive on a socket, or do nothing if it is None.

    The kernel sends a probe after `seconds` of idle time. It closes the connection after two
    consecutive probes go unanswered, because a single one may be lost. With the default of 1
    second, this detects a failure as quickly as gRPC does.
    """
    if connection is not None:
        set_keepalive(connection, seconds, probes=int(KEEPALIVE_TIMEOUT_SECONDS) - 1)
