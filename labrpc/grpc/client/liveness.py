"""Failure detection: decide whether a peer's process has exited, or its machine is unreachable.

**An exited process** (`is_down`). A closed connection alone proves little: a proxy, a firewall or a
certificate reload can close the connections of a healthy process, and those of all its peers
simultaneously. A peer is therefore reported down only if it has no stream open to this process
either, and its port rejects new connections. The probe is a bare TCP connection that sends nothing,
so it works the same with and without TLS.

**An unreachable machine** (`is_unreachable`). An unanswered connection attempt is not evidence,
because a firewall or a full accept queue drops it too. This probe therefore uses an established
connection, on which the peer's kernel acknowledges data even while the process is busy or paused.
The local kernel counts the responses, so a blocked event loop here cannot miss one. A proxy
acknowledges data itself, which hides a dead machine behind it.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from struct import Struct
from typing import Any, Final, NamedTuple

from labrpc.grpc.accepted_sockets import borrow_socket
from labrpc.grpc.addresses import UNIX
from labrpc.system.sockets import tcp_info, unix_family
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
PINGS: Final = 2
"""Number of consecutive pings that must go unacknowledged, because a single packet may be lost."""
ACK_SECONDS: Final = 0.06
"""Time to wait for an acknowledgment in addition to two round trips.

Linux delays an acknowledgment for up to 40 ms or one round trip, whichever is longer.
"""
_TCP_INFO: Final = Struct("=24x I 40x I 68x 2I 80x I")


class _TcpState(NamedTuple):
    """The fields of Linux's `tcp_info` that `_TCP_INFO` selects."""

    unacked_segments: int
    round_trip_us: int
    segments_received: int
    unsent_bytes: int
    peer_window: int

    @property
    def awaits_ack(self) -> bool:
        """Whether data is pending, and not because a busy peer's receive buffer is full."""
        is_stuck = 0 < self.unsent_bytes < self.peer_window  # for example, the link is down
        return is_stuck or (self.unacked_segments > 0 and self.peer_window > 0)


async def is_unreachable(
    find_descriptors: Callable[[], Awaitable[list[int]]], ping: Callable[[], object]
) -> bool:
    """Return whether a peer's machine sends nothing although data is waiting for its response.

    Args:
        find_descriptors: Returns the established TCP connections to the peer.
        ping: Sends a few bytes on one of them.
    """
    try:
        descriptors = await find_descriptors()
        before = [_tcp_state(each) for each in descriptors]
        round_trip = max((state.round_trip_us for state in before), default=0) / 1e6
        for _ in range(PINGS):
            ping()
            await asyncio.sleep(ACK_SECONDS + 2 * round_trip)
            after = [_tcp_state(each) for each in descriptors]
            if [s.segments_received for s in after] != [s.segments_received for s in before]:
                return False
            if not any(state.awaits_ack for state in after):
                return False
    except OSError:  # A closed socket or a DNS failure says nothing about the peer's machine.
        return False
    return True


def _tcp_state(descriptor: int) -> _TcpState:
    """Return a connection's state. Systems other than Linux 5.4 and later report only zeros."""
    with borrow_socket(descriptor) as connection:
        info = tcp_info(connection, _TCP_INFO.size)
    return _TcpState(*_TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0")))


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
        return await _is_socket_refusing(unix_family(), address.removeprefix(UNIX))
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
        except ConnectionError, FileNotFoundError:
            return True
