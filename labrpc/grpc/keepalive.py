"""Tells a machine that is gone from a process that is only busy, by what the kernel knows.

A process that computes for a while reads nothing. Its kernel takes what fits, then says that there
is no more room, and goes on saying so for as long as it is asked. A machine that is gone, or cut
off, says nothing at all. `TCP_USER_TIMEOUT` ends a connection in both cases, so it is not used.
"""

import asyncio
import socket
import sys
from struct import Struct
from typing import Final, NamedTuple

from labrpc.limits import KEEPALIVE_ANSWER_SECONDS

ASKED_MIN: Final = 2
"""How often the kernel must have repeated itself in vain: a single packet may get lost."""
LOOK_SECONDS: Final = 1.0
"""The longest pause between two looks at a connection on which something is under way."""

_IS_LINUX: Final = sys.platform == "linux"
_INFO: Final = Struct("=2x2B20x I 28x I 60x Q 16x I")
"""Of Linux's `tcp_info`: retransmits, probes; unacked; last_ack_recv; bytes_acked; notsent."""


class UnackedData(NamedTuple):
    """What was sent on a connection and has not arrived."""

    asked: int
    """How often in a row the kernel has repeated a packet, or asked for room, without an answer."""
    silent_seconds: float
    """Since the other machine last acknowledged anything."""
    arrived: int = 0
    """Bytes that it has acknowledged since the connection began."""

    @property
    def is_in_vain(self) -> bool:
        """Whether the other machine is gone."""
        return self.asked >= ASKED_MIN and self.silent_seconds >= KEEPALIVE_ANSWER_SECONDS

    @property
    def look_again_seconds(self) -> float:
        """When to look again, if it is not gone yet."""
        left = KEEPALIVE_ANSWER_SECONDS - self.silent_seconds
        return left if 0 < left < LOOK_SECONDS else LOOK_SECONDS


def socket_of(transport: asyncio.BaseTransport) -> socket.socket | None:
    """Return a transport's socket, or None if it has been closed.

    A transport can lose its socket before its protocol is told that the connection is lost. It then
    reports None or a closed socket, depending on the event loop and on TLS.
    """
    connection: socket.socket | None = transport.get_extra_info("socket")
    return None if connection is None or connection.fileno() < 0 else connection


def unacked_data(connection: socket.socket | None) -> UnackedData | None:
    """Return what is in flight on a connection.

    Returns None if nothing is, if there is no socket, or if the system does not report it.
    """
    if connection is None:
        return None
    if not (_IS_LINUX and hasattr(socket, "TCP_INFO")):  # the BSDs use another layout
        return None
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
    if len(info) < _INFO.size:  # an old kernel
        return None
    retransmits, probes, unacknowledged, silent_ms, arrived, unsent = _INFO.unpack(info)
    if not unacknowledged and not unsent:
        return None
    return UnackedData(max(retransmits, probes), silent_ms / 1000, arrived)


def keep_alive(connection: socket.socket | None, seconds: int = 1) -> None:
    """Have the kernel ask for signs of life while nothing is under way.

    It asks after so many seconds, and gives the connection up when two answers in a row are
    missing: one may get lost. With one second that is as soon as gRPC would. Without a socket,
    this does nothing.
    """
    if connection is None:
        return
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", seconds),
        ("TCP_KEEPALIVE", seconds),  # the name of TCP_KEEPIDLE on macOS
        ("TCP_KEEPINTVL", seconds),
        ("TCP_KEEPCNT", int(KEEPALIVE_ANSWER_SECONDS) - 1),
    ):
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
