"""Control the input of a TCP socket that another thread reads. Only Linux supports this."""

import os
import socket
import sys
from typing import Final

SUSPENDED_BYTES: Final = 2 * 1024 * 1024
_SOCKADDR_BYTES: Final = 16


def can_suspend_input() -> bool:
    return sys.platform == "linux"


def suspend_input(connection: socket.socket) -> None:
    """Stop reporting the socket as readable, until it closes or holds `SUSPENDED_BYTES`."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, SUSPENDED_BYTES)


def resume_input(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)


def is_suspended(connection: socket.socket) -> bool:
    """Return whether input is suspended. A connection inherits that from its listening socket."""
    return connection.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) > 1


def is_listening(connection: socket.socket) -> bool:
    return bool(connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))


def unread_bytes(descriptor: int) -> int:
    count = bytes(4)
    if sys.platform != "win32":  # Windows has no suspended sockets.
        import fcntl
        import termios

        count = fcntl.ioctl(descriptor, termios.FIONREAD, count)
    return int.from_bytes(count, sys.byteorder)


def reset(connection: socket.socket) -> None:
    """Reset a connection and discard its unread input in one step. The descriptor stays open.

    After `shutdown`, the reader would still get the input. Reading it here first could leave a gap
    in the reader's stream. Connecting to `AF_UNSPEC`, an address of zeros, has neither problem.
    """
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)
    if libc.connect(connection.fileno(), bytes(_SOCKADDR_BYTES), _SOCKADDR_BYTES):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
