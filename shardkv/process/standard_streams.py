"""Non-blocking standard output and error, so that a stalled reader cannot block a server.

The parent process may hold a pipe without reading it, and a write to a full pipe blocks forever.
The node's log is written by a thread (`log_writer.py`), but gRPC writes its own lines from threads
that it depends on, and Python and `shardkv up` also write directly. These descriptors are therefore
made non-blocking, and output that does not fit is dropped.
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

from labrpc.system.descriptors import reopen_nonblocking

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

PIECE_BYTES: Final = select.PIPE_BUF
"""The number of bytes that a writable pipe is guaranteed to accept."""
WAIT_SECONDS: Final = 0.25
"""How long to wait for a slow reader."""
SOCKET_MICROSECONDS: Final = 10_000
"""The send timeout for a socket, such as that of the system journal."""


def make_streams_nonblocking() -> None:
    """Keep later writes to standard output and error from blocking on a reader."""
    for descriptor, name in ((1, "stdout"), (2, "stderr")):
        with contextlib.suppress(OSError):  # The descriptor is closed or cannot be changed.
            _set_nonblocking(descriptor)
        stream = getattr(sys, name)
        if isinstance(stream, io.TextIOWrapper) and _fileno_of(stream) == descriptor:
            with contextlib.suppress(OSError):
                stream.flush()
            setattr(sys, name, _blocking_stream(descriptor, stream))


class BestEffortWriter(io.RawIOBase):
    """A writer that writes as much as a descriptor accepts and drops the rest.

    After one timeout, it does not wait again until the reader has made progress.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)
        self._wait_seconds = WAIT_SECONDS

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: "ReadableBuffer", /) -> int:
        view = memoryview(data).cast("B")
        rest = view
        while rest and self._wait_writable():
            try:
                rest = rest[os.write(self._descriptor, rest[:PIECE_BYTES]) :]
            except BlockingIOError:
                continue
            except OSError:  # The pipe is broken or the disk is full. Drop the output.
                break
        return len(view)

    def _wait_writable(self) -> bool:
        is_writable = bool(self._poll.poll(self._wait_seconds * 1000))
        self._wait_seconds = WAIT_SECONDS if is_writable else 0.0
        return is_writable


def _blocking_stream(descriptor: int, like: io.TextIOWrapper) -> io.TextIOWrapper:
    return io.TextIOWrapper(
        io.BufferedWriter(BestEffortWriter(descriptor)),
        encoding=like.encoding,
        errors=like.errors,
        line_buffering=like.line_buffering or like.write_through,
    )


def _fileno_of(stream: io.TextIOWrapper) -> int | None:
    try:
        return stream.fileno()
    except OSError, ValueError:
        return None


def _set_nonblocking(descriptor: int) -> None:
    """Make writes to a descriptor fail instead of blocking.

    Regular files are left unchanged, because they do not support non-blocking writes.
    """
    kind = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(kind):
        _set_send_timeout(descriptor)
    elif stat.S_ISFIFO(kind):
        try:
            reopen_nonblocking(descriptor)
        except OSError:  # The pipe belongs to another user or has no reader.
            os.set_blocking(descriptor, False)
    elif stat.S_ISCHR(kind):
        reopen_nonblocking(descriptor)


def _set_send_timeout(descriptor: int) -> None:
    """Set a send timeout. A socket cannot be reopened, so this affects every process sharing it."""
    with socket.socket(fileno=os.dup(descriptor)) as shared:
        shared.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, pack("ll", 0, SOCKET_MICROSECONDS))
