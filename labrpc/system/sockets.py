"""Socket options, TCP statistics and polling."""

import errno
import os
import select
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, Protocol

from labrpc.system.descriptors import close_now

UNIX_PATH_BYTES_MAX: Final = 107 if sys.platform == "linux" else 103
"""The longest path that fits in `sockaddr_un`, excluding the terminating NUL."""
READABLE: Final[int] = getattr(select, "POLLIN", 1)
WRITABLE: Final[int] = getattr(select, "POLLOUT", 4)
_WINDOWS_ERRORS: Final = {
    1225: "Connection refused",
    1231: "Network is unreachable",
    1232: "No route to host",
    10051: "Network is unreachable",
    10054: "Connection reset by peer",
    10060: "Connection timed out",
    10061: "Connection refused",
    10065: "No route to host",
}


def unix_family() -> socket.AddressFamily:
    """Return `AF_UNIX`, or raise `OSError` if Python has no Unix sockets on this system."""
    family: socket.AddressFamily | None = getattr(socket, "AF_UNIX", None)
    if family is None:
        raise OSError(errno.EAFNOSUPPORT, "Unix sockets are not available on this system")
    return family


def connect_unix(path: Path) -> socket.socket:
    """Return a non-blocking connection to a Unix socket, however long its path is.

    Raises:
        OSError: Nothing listens there, or, as `BlockingIOError`, the backlog is full.
    """
    with ExitStack() as on_failure, _short_name(path) as name:
        connection = on_failure.enter_context(socket.socket(unix_family()))
        connection.setblocking(False)
        connection.connect(name)
        on_failure.pop_all()
    return connection


@contextmanager
def _short_name(path: Path) -> Iterator[str]:
    """Yield a name for a file that fits in `sockaddr_un`."""
    if len(os.fsencode(path)) <= UNIX_PATH_BYTES_MAX:
        yield str(path)
    elif sys.platform == "linux":
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{directory}/{path.name}"
        finally:
            close_now(directory)
    else:
        import tempfile  # It is slow to import.

        with tempfile.TemporaryDirectory(dir="/tmp") as private:
            link = Path(private, "socket")
            link.symlink_to(path)
            yield str(link)


def error_text(error: OSError) -> str:
    """Return the POSIX text of a socket error. Windows has its own numbers and localized texts."""
    if sys.platform == "win32":
        number = getattr(error, "winerror", None) or error.errno or 0
        text = _WINDOWS_ERRORS.get(number, str(error))
    else:
        text = os.strerror(error.errno or 0)
    return text


def _is_tcp(connection: socket.socket) -> bool:
    return connection.family in (socket.AF_INET, socket.AF_INET6)


def tcp_info(connection: socket.socket, size: int) -> bytes:
    """Return the first `size` bytes of Linux's `struct tcp_info`.

    An old kernel returns fewer. Other systems have other layouts, so the result is empty there,
    as it is in a sandbox that rejects the call. Other sandboxes leave some or all fields zeroed, so
    callers must not take zeros alone for evidence.
    """
    info = b""
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO") and _is_tcp(connection):
        try:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size)
        except OSError as error:
            if error.errno == errno.EBADF:  # The socket has been closed.
                raise
    return info


def set_keepalive(connection: socket.socket, seconds: int, probes: int) -> None:
    """Probe an idle connection every `seconds`, and close it after `probes` go unanswered."""
    if not _is_tcp(connection):
        return
    _set_if_possible(connection, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", seconds),
        ("TCP_KEEPALIVE", seconds),  # the name of TCP_KEEPIDLE on macOS
        ("TCP_KEEPINTVL", seconds),
        ("TCP_KEEPCNT", probes),
    ):
        if hasattr(socket, name):
            _set_if_possible(connection, socket.IPPROTO_TCP, getattr(socket, name), value)


def _set_if_possible(connection: socket.socket, level: int, option: int, value: int) -> None:
    """Set an option, unless the system lacks it or, as macOS does, rejects it after a reset."""
    try:
        connection.setsockopt(level, option, value)
    except OSError as error:
        if error.errno not in (errno.ENOPROTOOPT, errno.EINVAL, errno.ECONNRESET):
            raise


class Poll(Protocol):
    """The interface of `select.poll`. Events are combinations of `READABLE` and `WRITABLE`."""

    def register(self, descriptor: int, events: int, /) -> None: ...
    def unregister(self, descriptor: int, /) -> None: ...
    def poll(self, milliseconds: float | None, /) -> list[tuple[int, int]]: ...


def _from_select(name: str) -> Any:
    return getattr(select, name)


def new_poll(find: Callable[[str], Any] = _from_select) -> Poll:
    """Return a `select.poll` object, or a substitute on Windows.

    Args:
        find: Returns a function of the `select` module by name, for callers that need the one from
            before monkey patching.
    """
    poll: Poll = SelectPoll(find("select")) if sys.platform == "win32" else find("poll")()
    return poll


class SelectPoll:
    """A `Poll` that uses `select`. On Windows, that accepts up to 512 sockets with any numbers."""

    def __init__(self, wait: Callable[..., tuple[list[int], list[int], list[int]]]) -> None:
        self._wait = wait
        self._events: dict[int, int] = {}

    def register(self, descriptor: int, events: int, /) -> None:
        self._events[descriptor] = events

    def unregister(self, descriptor: int, /) -> None:
        del self._events[descriptor]

    def poll(self, milliseconds: float | None, /) -> list[tuple[int, int]]:
        readers = [each for each, events in self._events.items() if events & READABLE]
        writers = [each for each, events in self._events.items() if events & WRITABLE]
        seconds = None if milliseconds is None else milliseconds / 1000
        # Windows reports a failed connection attempt only in the third list.
        readable, writable, failed = self._wait(readers, writers, writers, seconds)
        ready = dict.fromkeys(readable, READABLE)
        for descriptor in (*writable, *failed):
            ready[descriptor] = ready.get(descriptor, 0) | WRITABLE
        return list(ready.items())
