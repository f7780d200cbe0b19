"""Listen addresses: `host:port`, `[v6]:port`, or `unix:path` for a Unix domain socket.

A path may be relative to the working directory. A socket file with no listener was left behind by a
killed process, and is replaced.

A node borrows a port for its direct connections (`direct_port.py`), and another node on the machine
may be configured to listen there. The borrower marks the port by binding the UDP port of the same
number, and never reads from it. A process that finds its TCP port in use waits if the port is
marked, and otherwise fails at once. While it waits, it *reclaims* the port by binding an abstract
Unix socket (Linux only), and the borrower makes no further offers that would keep the port open.
"""

import asyncio
import contextlib
import errno
import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, NamedTuple

from labrpc.errors import AddressInUse, CannotListen
from labrpc.system.sockets import UNIX_PATH_BYTES_MAX, unix_family
from labrpc.transport import Address

UNIX: Final = "unix:"
BORROWED_SECONDS_MAX: Final = 9.0
"""How long to wait for a borrowed port. A borrower that is running releases it sooner."""
LISTEN_TRIES: Final = 5
"""Attempts to open a port that is borrowed again each time between the probe and the bind."""
_RECLAIM_SOCKET: Final = "\0shardkv-reclaims-port-{}"
_PROBE_SECONDS: Final = 0.005
_UNMARKED_PROBES: Final = 3
"""Consecutive probes that must find a port in use and unmarked. The two checks are not atomic."""


class ResolvedAddress(NamedTuple):
    """One numeric address of a host, with a port."""

    family: socket.AddressFamily
    name: tuple[Any, ...]

    def at(self, port: int) -> "ResolvedAddress":
        """Return the same host with another port."""
        return ResolvedAddress(self.family, (self.name[0], port, *self.name[2:]))

    def bind(self, kind: socket.SocketKind) -> socket.socket:
        """Return a new socket that is bound to this address, or raise `OSError`."""
        bound = socket.socket(self.family, kind)
        try:
            if kind == socket.SOCK_STREAM:
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if self.family == socket.AF_INET6:
                bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            bound.bind(self.name)
        except OSError:
            bound.close()
            raise
        return bound


async def resolve(host: str | None, port: int) -> list[ResolvedAddress]:
    """Return the addresses to bind for a host (None for this machine), or raise `OSError`."""
    found = await asyncio.get_running_loop().getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    return list(dict.fromkeys(ResolvedAddress(family, name) for family, *_, name in found))


@contextlib.contextmanager
def mark_borrowed(address: ResolvedAddress) -> Iterator[None]:
    """Mark a TCP port as borrowed for the duration of the block."""
    with contextlib.ExitStack() as stack:
        # If the UDP port is in use, it already looks marked. Other errors recur with the TCP port.
        with contextlib.suppress(OSError):
            mark = stack.enter_context(address.bind(socket.SOCK_DGRAM))
            mark.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
        yield


def check_not_reclaimed(port: int) -> None:
    """Raise `OSError` if a process on this machine is waiting to listen on a borrowed port."""
    is_reclaimed = False
    with contextlib.suppress(OSError), socket.socket(unix_family(), socket.SOCK_DGRAM) as probe:
        is_reclaimed = probe.connect_ex(_RECLAIM_SOCKET.format(port)) == 0
    if is_reclaimed:
        raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))


async def check_bindable(address: Address) -> None:
    """Check that an address can be bound, before gRPC tries to bind it. Wait if it is borrowed.

    gRPC does not report why a bind failed. If a host's first address is in use, it silently listens
    only on the second. It also takes over a Unix socket on which another process is listening.

    Raises:
        AddressInUse: Another socket is bound to the address.
        CannotListen: The address cannot be bound for any other reason.
    """
    if address.startswith(UNIX):
        _probe_unix(address)
        return
    host, port = _split(address)
    try:
        found = await resolve(host or None, port)
    except OSError as error:
        raise CannotListen(address, f"{host}: {error.strerror}") from error
    for seconds in _probe_until_free(address, found):
        await asyncio.sleep(seconds)


def check_bindable_blocking(address: Address) -> None:
    """Like `check_bindable`, but for an IPv4 address and without an event loop."""
    for seconds in _probe_until_free(address, [ResolvedAddress(socket.AF_INET, _split(address))]):
        time.sleep(seconds)


async def listen_when_free[T](address: Address, listen: Callable[[], Awaitable[T]]) -> T:
    """Call `listen`, which opens a TCP port at `address`, and retry it if the port is borrowed.

    Raises:
        AddressInUse: Another socket is bound to the address.
        OSError: `listen` failed for any other reason.
    """
    for _ in range(LISTEN_TRIES):
        try:
            return await listen()
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        await check_bindable(address)
    raise AddressInUse(address)


def with_bound_port(address: Address, port: int) -> Address:
    """Return the address with the port that was actually bound in place of port 0."""
    if port_of(address) != 0:
        return address
    host, _ = _split(address)
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def unix_port_path(path: str, port: int) -> str:
    """Return the path that stands for an offered port of the server on a Unix socket."""
    return f"{path}.{port}"


def host_of(address: Address) -> str | None:
    """Return the host of an address without port or brackets, or None for a Unix socket."""
    return None if address.startswith(UNIX) else _split(address)[0]


def port_of(address: Address) -> int | None:
    """Return the port of an address, or None for a Unix socket."""
    return None if address.startswith(UNIX) else _split(address)[1]


def _split(address: Address) -> tuple[str, int]:
    host, colon, port = address.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise CannotListen(address, "the address must be HOST:PORT, with a port from 0 to 65535")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _probe_until_free(address: Address, found: list[ResolvedAddress]) -> Iterator[float]:
    """Try to bind the port on every address of the host, and yield the pauses between attempts."""
    deadline, unmarked = time.monotonic() + BORROWED_SECONDS_MAX, 0
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # not Linux, or another process has reclaimed it
            claim = stack.enter_context(socket.socket(unix_family(), socket.SOCK_DGRAM))
            claim.bind(_RECLAIM_SOCKET.format(port_of(address)))
        while taken := _in_use(address, found, socket.SOCK_STREAM):
            unmarked = 0 if _in_use(address, taken, socket.SOCK_DGRAM) else unmarked + 1
            if unmarked >= _UNMARKED_PROBES or time.monotonic() >= deadline:
                raise AddressInUse(address)
            yield _PROBE_SECONDS


def _in_use(
    address: Address, found: list[ResolvedAddress], kind: socket.SocketKind
) -> list[ResolvedAddress]:
    taken = []
    for each in found:
        try:
            each.bind(kind).close()
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                taken.append(each)
            elif kind == socket.SOCK_STREAM:  # where UDP is not allowed, nothing is marked
                raise CannotListen(address, error.strerror or str(error)) from error
    return taken


def _probe_unix(address: Address) -> None:
    path = address.removeprefix(UNIX)
    if not 0 < len(os.fsencode(path)) <= UNIX_PATH_BYTES_MAX:
        raise CannotListen(
            address, f"the socket path must be 1 to {UNIX_PATH_BYTES_MAX} bytes long"
        )
    with socket.socket(unix_family(), socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except FileNotFoundError, ConnectionRefusedError:
            return
        except BlockingIOError as error:  # a listener exists, and its backlog is full
            raise AddressInUse(address) from error
        except OSError as error:
            raise CannotListen(address, error.strerror or str(error)) from error
    raise AddressInUse(address)
