"""Standard output and error for a server: nobody who fails to read them can hold it up.

Whoever started the process may hold a pipe and not read it. Once that is full, a write to it waits
for ever. Our own log is written by a thread (`log_writer.py`). But gRPC writes lines of its own,
from threads that it needs, and so do Python and `shardkv up`. So these descriptors are made not to
wait. What finds no room there is lost.
"""

import contextlib
import io
import os
import select
import socket
import stat
import sys
from struct import pack
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

PIECE_BYTES: Final = select.PIPE_BUF
"""If a pipe can be written to at all, it has room for so much."""
PATIENCE_SECONDS: Final = 0.25
"""How long a reader that is only slow is waited for."""
SOCKET_MICROSECONDS: Final = 10_000
"""How long a write to a socket may wait, such as to the system's journal."""


def make_streams_nonblocking() -> None:
    """Let nothing that this process writes for people wait for a reader, from here on."""
    for descriptor, name in ((1, "stdout"), (2, "stderr")):
        with contextlib.suppress(OSError):  # it is closed, or of a kind that cannot be changed
            _loosen(descriptor)
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper) and _number_of(stream) == descriptor:
            with contextlib.suppress(OSError):
                stream.flush()
            setattr(sys, name, _patient(descriptor, stream))


class BestEffortWriter(io.RawIOBase):
    """Writes to a descriptor while that takes something, and drops the rest.

    After a reader was waited for in vain, no more time is spent on it until it has read.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)
        self._patience = PATIENCE_SECONDS

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: "ReadableBuffer", /) -> int:
        view = memoryview(data).cast("B")
        rest = view
        while rest and self._has_room():
            try:
                rest = rest[os.write(self._descriptor, rest[:PIECE_BYTES]) :]
            except BlockingIOError:
                continue
            except OSError:  # nobody reads it any more, or its disk is full: the work goes on
                break
        return len(view)

    def _has_room(self) -> bool:
        has_room = bool(self._poll.poll(self._patience * 1000))
        self._patience = PATIENCE_SECONDS if has_room else 0.0
        return has_room


def _patient(descriptor: int, like: io.TextIOWrapper) -> io.TextIOWrapper:
    return io.TextIOWrapper(
        io.BufferedWriter(BestEffortWriter(descriptor)),
        encoding=like.encoding,
        errors=like.errors,
        line_buffering=like.line_buffering or like.write_through,
    )


def _number_of(stream: io.TextIOWrapper) -> int | None:
    try:
        return stream.fileno()
    except (OSError, ValueError):
        return None


def _loosen(descriptor: int) -> None:
    """Have a write fail where it would wait.

    A file on a disk stays as it is: there nobody can be told not to wait.
    """
    kind = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(kind):
        _bound_socket(descriptor)
    elif stat.S_ISFIFO(kind):
        try:
            _open_again(descriptor)
        except OSError:  # of another user, who made the pipe, or nobody has its other end
            os.set_blocking(descriptor, False)
    elif stat.S_ISCHR(kind):
        _open_again(descriptor)


def _open_again(descriptor: int) -> None:
    """Open the same pipe or terminal for this process alone. That writes do not wait belongs to the
    open file, which the shell and others may share."""
    flags = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    own = os.open(f"/proc/self/fd/{descriptor}", flags)
    try:
        os.dup2(own, descriptor)
    finally:
        os.close(own)


def _bound_socket(descriptor: int) -> None:
    """A socket cannot be opened again. So whoever shares it waits no longer than this, too."""
    with socket.socket(fileno=os.dup(descriptor)) as shared:
        shared.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, pack("ll", 0, SOCKET_MICROSECONDS))
