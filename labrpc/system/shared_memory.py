"""Memory that one process writes and others can only read. Only Linux 5.1 and later provide it."""

import errno
import fcntl
import mmap
import os
import socket
import sys
from array import array
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from labrpc.system.descriptors import close_now

# Python lacks these names if it was built with old headers.
_MFD_CLOEXEC: Final = 0x01
_MFD_ALLOW_SEALING: Final = 0x02
_F_ADD_SEALS: Final = 1033
_SEAL_SEAL: Final = 0x01
_SEAL_SHRINK: Final = 0x02
_SEAL_GROW: Final = 0x04
_SEAL_FUTURE_WRITE: Final = 0x10
_MESSAGE_BYTES_MAX: Final = 1024


def create_sealed(name: str, size: int) -> tuple[int, mmap.mmap]:
    """Return the descriptor of new, zeroed memory, and the only mapping that can ever write to it.

    The memory has no path, and its pages are allocated on first use.

    Raises:
        OSError: The system cannot provide such memory.
    """
    with ExitStack() as on_failure:
        descriptor = _memfd_create(name, _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
        on_failure.callback(close_now, descriptor)
        os.ftruncate(descriptor, size)
        memory = on_failure.enter_context(mmap.mmap(descriptor, size))
        seals = _SEAL_FUTURE_WRITE | _SEAL_SHRINK | _SEAL_GROW | _SEAL_SEAL
        fcntl.fcntl(descriptor, _F_ADD_SEALS, seals)
        on_failure.pop_all()
    return descriptor, memory


def _memfd_create(name: str, flags: int) -> int:
    """Make the call through the C library if Python lacks it, as conda's builds do."""
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    try:
        import ctypes

        create = ctypes.CDLL(None, use_errno=True).memfd_create
    except (ImportError, AttributeError) as error:
        raise OSError(errno.ENOSYS, f"cannot call memfd_create: {error}") from error
    descriptor: int = create(name.encode(), flags)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


def send_descriptor(connection: socket.socket, message: bytes, descriptor: int) -> None:
    """Send a descriptor and a short message through a Unix socket, or raise `OSError`."""
    socket.send_fds(connection, [message], [descriptor])


def receive_mapping(connection: socket.socket, expected: bytes) -> mmap.mmap | None:
    """Map the descriptor that `send_descriptor` has sent, unless the message is another one.

    Raises:
        OSError: Nothing can be received, or the memory cannot be mapped.
    """
    descriptors = array("i")
    message, controls, _, _ = connection.recvmsg(
        _MESSAGE_BYTES_MAX,
        socket.CMSG_LEN(descriptors.itemsize),
        getattr(socket, "MSG_CMSG_CLOEXEC", 0),
    )
    for level, kind, data in controls:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            descriptors.frombytes(data)
    try:
        if message != expected or not descriptors:
            return None
        return mmap.mmap(descriptors[0], 0, access=mmap.ACCESS_READ)
    finally:
        for descriptor in descriptors:
            close_now(descriptor)


def clock_identity() -> bytes:
    """Return a value that differs between processes whose monotonic clocks differ.

    A container can have a time namespace, which shifts its clock.
    """
    try:
        return Path("/proc/self/timens_offsets").read_bytes()
    except FileNotFoundError, PermissionError:  # The system has no time namespaces, or no /proc.
        return b""
