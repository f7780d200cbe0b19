"""Cheap calls on TCP connections that a server has accepted but may never serve.

An overloaded port discards several connections for each request that it serves. These functions
therefore use the C socket type, which halves the cost of accepting, and leave it in blocking mode.
"""

import contextlib
import socket
import sys
from struct import Struct
from typing import Any, Final

_DONT_WAIT: Final = int(getattr(socket, "MSG_DONTWAIT", 0))
_PEEK: Final = int(socket.MSG_PEEK) | _DONT_WAIT
_SEND_WITH_FIN: Final = int(getattr(socket, "MSG_MORE", 0)) | _DONT_WAIT
_DRAIN_BYTES: Final = 64 * 1024
_TCP_INFO: Final = Struct("=B 51x 2I")
"""The fields state, last_data_recv and last_ack_recv of Linux's `tcp_info`."""
_UNREPORTED: Final = 0  # Linux has no such state, but a sandbox may leave the fields zeroed.
_ESTABLISHED: Final = 1
_CLOSE_WAIT: Final = 8


def accept(listening: socket.socket, family: int) -> tuple[socket.SocketType, str]:
    """Return a connection and its peer's IP address, or raise as `socket.accept` does."""
    raw: Any = listening
    descriptor, address = raw._accept()
    return socket.SocketType(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, descriptor), address[0]


def to_socket(accepted: socket.SocketType) -> socket.socket:
    """Move a connection into a non-blocking socket that an event loop can adopt."""
    connection = socket.socket(accepted.family, accepted.type, accepted.proto, accepted.detach())
    connection.setblocking(False)
    return connection


def peek(accepted: socket.SocketType, size: int) -> bytes | None:
    """Return input without consuming it: None if there is none yet, or b"" if none will come."""
    try:
        return accepted.recv(size, _PEEK)
    except BlockingIOError:
        return None
    except OSError:
        return b""


def has_peer_left(accepted: socket.SocketType, half_close_seconds: float = 0.0) -> bool:
    """Return whether the peer has closed a connection, even if its input has not been read.

    Only Linux reports this. Elsewhere, the server finds out when it reads the connection.

    Args:
        half_close_seconds: A peer that closed sooner than this after its last data is assumed to
            be still reading. Nothing may have been sent to it, so that its FIN is its last ACK.
    """
    info = b""
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        try:
            info = accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        except OSError:  # It is a Unix socket, or a sandbox rejects the call.
            return False
    if len(info) < _TCP_INFO.size or info[0] in (_ESTABLISHED, _UNREPORTED):
        return False
    state, data_age_ms, fin_age_ms = _TCP_INFO.unpack(info)
    return bool(state != _CLOSE_WAIT or data_age_ms - fin_age_ms >= 1000 * half_close_seconds)


def send_farewell(accepted: socket.SocketType, message: bytes) -> None:
    """Send a short message and the end of the output, unless the peer has disconnected."""
    # Closing a socket with unread input resets the connection, which may destroy the message.
    with contextlib.suppress(OSError):
        accepted.recv(_DRAIN_BYTES, _DONT_WAIT)
    with contextlib.suppress(OSError):
        accepted.send(message, _SEND_WITH_FIN)
        accepted.shutdown(socket.SHUT_WR)
