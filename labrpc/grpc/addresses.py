"""Listen addresses: `host:port`, `[v6]:port`, or `unix:path` for a Unix domain socket.

A path may be relative to the working directory. A socket file with no listener was left behind by a
killed process, and is replaced.
"""

import asyncio
import errno
import os
import socket
from typing import Final

from labrpc.errors import AddressInUse, CannotListen
from labrpc.transport import Address

UNIX: Final = "unix:"
_UNIX_PATH_BYTES_MAX: Final = 107
"""The longest path that fits in `sockaddr_un` on Linux, excluding the terminating NUL."""


async def check_bindable(address: Address) -> None:
    """Check that an address can be bound, before gRPC tries to bind it.

    gRPC does not report why a bind failed. If a host's first address is in use, it silently listens
    only on the second. It also takes over a Unix socket on which another process is listening.

    Raises:
        AddressInUse: Another socket is bound to the address.
        CannotListen: The address cannot be bound for any other reason.
    """
    if address.startswith(UNIX):
        _probe_unix(address)
    else:
        await _probe_host(address)


def with_bound_port(address: Address, port: int) -> Address:
    """Return the address with the port that was actually bound, which matters for port 0."""
    if address.startswith(UNIX):
        return address
    host, _ = _split(address)
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def host_of(address: Address) -> str | None:
    """Return the host of an address without port or brackets, or None for a Unix socket."""
    return None if address.startswith(UNIX) else _split(address)[0]


def _split(address: Address) -> tuple[str, int]:
    host, colon, port = address.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise CannotListen(address, "the address must be HOST:PORT, with a port from 0 to 65535")
    return host.removeprefix("[").removesuffix("]"), int(port)


async def _probe_host(address: Address) -> None:
    """Try to bind the port on every address of the host."""
    host, port = _split(address)
    try:
        found = await asyncio.get_running_loop().getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )
    except OSError as error:
        raise CannotListen(address, f"{host}: {error.strerror}") from error
    for family, kind, protocol, _, name in found:
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            try:
                probe.bind(name)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    raise AddressInUse(address) from error
                raise CannotListen(address, error.strerror or str(error)) from error


def _probe_unix(address: Address) -> None:
    path = address.removeprefix(UNIX)
    if not 0 < len(os.fsencode(path)) <= _UNIX_PATH_BYTES_MAX:
        raise CannotListen(
            address, f"the socket path must be 1 to {_UNIX_PATH_BYTES_MAX} bytes long"
        )
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(path)
        except (FileNotFoundError, ConnectionRefusedError):
            return
        except BlockingIOError as error:  # a listener exists, and its backlog is full
            raise AddressInUse(address) from error
        except OSError as error:
            raise CannotListen(address, error.strerror or str(error)) from error
    raise AddressInUse(address)
