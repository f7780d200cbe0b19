"""Failure detection: decide whether a peer's process is down after its channel has closed.

A closed connection alone proves little: a proxy, a firewall or a certificate reload can close the
connections of a healthy process, and those of all its peers simultaneously. A peer is therefore
reported down only if it has no stream open to this process either, and its port rejects new
connections.

The probe is a bare TCP connection that sends nothing, so it works the same with and without TLS.
The peer's kernel accepts it even while the process is busy or paused. A probe that gets no response
is not evidence. A dead machine is detected by timeouts, as a partition is.
"""

import asyncio
import socket
from collections.abc import Callable
from typing import Any, Final

from labrpc.grpc.addresses import UNIX
from labrpc.transport import Address

REJECTIONS: Final = 2
"""Number of consecutive probes that must be rejected.

A single probe may be hit by the same reset that it is investigating.
"""
PROBE_INTERVAL_SECONDS: Final = 0.005
"""The interval between checks."""
ACCEPTED_SECONDS: Final = 0.05
"""A probe that stays open for this long was accepted, even if it is reset later."""
WATCH_SECONDS: Final = 0.5
"""How long a peer is examined. After that, an early report would save little time."""


async def is_down(address: Address, is_connected: Callable[[], bool]) -> bool:
    """Return whether the process at `address` has stopped serving.

    Args:
        is_connected: Returns whether a stream to or from that process is open. A process that dies
            closes its sockets one after another, so this is checked repeatedly.
    """
    rejections = 0
    try:
        async with asyncio.timeout(WATCH_SECONDS):
            while True:
                if is_connected():
                    rejections = 0
                elif rejections == REJECTIONS:
                    return True
                elif await _is_refusing(address):
                    rejections += 1
                else:
                    return False
                if rejections < REJECTIONS:
                    await asyncio.sleep(PROBE_INTERVAL_SECONDS)
    except OSError:  # A timeout, a DNS failure or a local error says nothing about the peer.
        return False


async def _is_refusing(address: Address) -> bool:
    """Return whether every socket address of the peer rejects a connection."""
    if address.startswith(UNIX):
        return await _is_socket_refusing(socket.AF_UNIX, address.removeprefix(UNIX))
    host, _, port = address.rpartition(":")
    found = await asyncio.get_running_loop().getaddrinfo(
        host.removeprefix("[").removesuffix("]"), port, type=socket.SOCK_STREAM
    )
    for family, _, _, _, target in found:
        if not await _is_socket_refusing(family, target):
            return False
    return True


async def _is_socket_refusing(family: int, target: Any) -> bool:
    """Return whether a connection is refused, or is closed before it delivers a byte.

    A proxy in front of a dead process does the latter. A live port sends its HTTP/2 settings, or
    with TLS keeps the connection open and waits for the client.
    """
    loop = asyncio.get_running_loop()
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            await loop.sock_connect(probe, target)
            async with asyncio.timeout(ACCEPTED_SECONDS):
                return not await loop.sock_recv(probe, 1)
        except TimeoutError:
            return False
        except (ConnectionError, FileNotFoundError):
            return True
