"""Find and close the TCP connections that gRPC has accepted on a port, or has opened to one.

gRPC's C core accepts connections itself, and has no interface that lists or closes them. They are
descriptors of this process, though, so they can be found by their addresses.
"""

import asyncio
import contextlib
import ipaddress
import os
import socket
import stat
from collections.abc import Iterator
from typing import Final, NamedTuple, Self
from urllib.parse import unquote

from labrpc.grpc.keepalive import quiet_seconds, unacked_data
from labrpc.system.descriptors import open_descriptors
from labrpc.system.tcp import is_listening

_DESCRIPTORS_PER_TURN: Final = 32
"""Descriptors examined before the loop runs its other callbacks, such as Raft's heartbeats."""


class Endpoint(NamedTuple):
    """One end of a TCP connection, in a form that does not depend on how it was written."""

    host: ipaddress.IPv4Address | ipaddress.IPv6Address
    port: int

    @classmethod
    def of(cls, host: str, port: int) -> "Endpoint":
        """Return the endpoint of a numeric host, without its zone or IPv4-mapped prefix."""
        address = ipaddress.ip_address(host.partition("%")[0])
        return cls(getattr(address, "ipv4_mapped", None) or address, port)

    @property
    def peer(self) -> str:
        """The endpoint as `canonical_peer` spells it."""
        if self.host.version == 4:
            return f"ipv4:{self.host}:{self.port}"
        return f"ipv6:[{self.host}]:{self.port}"


def canonical_peer(peer: str) -> str:
    """Return one spelling for the peer of a gRPC call, such as `ipv6:%5B::1%5D:50000`."""
    if not peer.startswith("ipv6:"):
        return peer
    host, _, port = unquote(peer).removeprefix("ipv6:").rpartition(":")
    return Endpoint.of(host.strip("[]"), int(port)).peer


class AcceptedSocket(NamedTuple):
    """An open connection. `peer` is spelled as by `canonical_peer`."""

    descriptor: int
    peer: str


class AcceptedSockets:
    """The connections of the port that listens at `endpoints`."""

    def __init__(self, endpoints: frozenset[Endpoint]) -> None:
        self._endpoints = endpoints
        self._known: dict[tuple[int, int], AcceptedSocket] = {}  # by descriptor and inode

    @classmethod
    async def of_port(cls, host: str, port: int) -> Self:
        """Return the connections of a port that is bound to `host`, or raise `OSError`."""
        found = await asyncio.get_running_loop().getaddrinfo(
            host or "::", port, type=socket.SOCK_STREAM
        )
        hosts = [str(address[0]) for *_, address in found]
        if host == "localhost":  # gRPC binds both addresses, whatever the system's resolver says
            hosts += "127.0.0.1", "::1"
        return cls(frozenset(Endpoint.of(each, port) for each in hosts))

    async def find(self, *, if_more_than: int) -> list[AcceptedSocket] | None:
        """Return the connections, or None if the process has at most `if_more_than` descriptors.

        Raises:
            OSError: The descriptors cannot be listed.
        """
        descriptors = open_descriptors()
        if len(descriptors) <= if_more_than:
            return None
        found: dict[tuple[int, int], AcceptedSocket] = {}
        for count, descriptor in enumerate(descriptors, 1):
            self._examine(descriptor, found)
            if not count % _DESCRIPTORS_PER_TURN:
                await asyncio.sleep(0)
        self._known = found
        return list(found.values())

    def find_now(self) -> list[AcceptedSocket]:
        """Like `find`, without yielding to the event loop."""
        found: dict[tuple[int, int], AcceptedSocket] = {}
        for descriptor in open_descriptors():
            self._examine(descriptor, found)
        self._known = found
        return list(found.values())

    def _examine(self, descriptor: int, found: dict[tuple[int, int], AcceptedSocket]) -> None:
        """Add a descriptor to `found` if it is a connection of this port."""
        with contextlib.suppress(OSError):  # closed meanwhile, or not connected
            status = os.fstat(descriptor)
            key = descriptor, status.st_ino
            if key in self._known and status.st_ino:  # some systems report no inode
                found[key] = self._known[key]
            elif stat.S_ISSOCK(status.st_mode):
                with borrow_socket(descriptor) as connection:
                    if peer := self._peer_of(connection):
                        found[key] = AcceptedSocket(descriptor, peer)

    def close_if_quiet(self, accepted: AcceptedSocket, seconds: float) -> bool:
        """Close a connection unless data has moved within `seconds`, and return whether it did.

        The socket is only shut down. gRPC sees the end of the stream and closes its own descriptor.
        """
        try:
            with self.duplicate(accepted) as connection:
                if quiet_seconds(connection) < seconds or unacked_data(connection) is not None:
                    return False
                connection.shutdown(socket.SHUT_RDWR)
        except OSError:  # it has closed meanwhile
            return False
        return True

    @contextlib.contextmanager
    def duplicate(self, accepted: AcceptedSocket) -> Iterator[socket.socket]:
        """Yield a connection's socket, or raise `OSError` if it has closed.

        gRPC's threads may close a descriptor at any time, and its number is then reused. So the
        socket is identified again through a duplicate, which cannot change.
        """
        # Closing the duplicate of a file would release the process's POSIX locks on it.
        if not stat.S_ISSOCK(os.fstat(accepted.descriptor).st_mode):
            raise ConnectionResetError("the connection has closed")
        # `socket.dup` would also switch the shared socket to blocking mode.
        with contextlib.ExitStack() as stack:
            duplicate = os.dup(accepted.descriptor)
            stack.callback(os.close, duplicate)
            connection = stack.enter_context(borrow_socket(duplicate))
            if self._peer_of(connection) != accepted.peer:
                raise ConnectionResetError("the connection has closed")
            yield connection

    def _peer_of(self, connection: socket.socket) -> str:
        """Return the peer of a socket if this port accepted it, and "" otherwise."""
        return Endpoint.of(*connection.getpeername()[:2]).peer if self._is_own(connection) else ""

    def _is_own(self, connection: socket.socket) -> bool:
        if connection.family not in (socket.AF_INET, socket.AF_INET6):
            return False
        if connection.type != socket.SOCK_STREAM:
            return False
        host, port, *_ = connection.getsockname()
        return any(
            port == own.port and (own.host.is_unspecified or own == Endpoint.of(host, port))
            for own in self._endpoints
        )

    def listeners(self) -> "AcceptedSockets":
        """Return the port's listening sockets, in the place of its connections."""
        return _ListeningSockets(self._endpoints)


class _ListeningSockets(AcceptedSockets):
    def _peer_of(self, connection: socket.socket) -> str:
        return "listening" if is_listening(connection) and self._is_own(connection) else ""


class DialedSockets(AcceptedSockets):
    """The connections that this process has opened to the port at `endpoints`."""

    async def descriptors(self) -> list[int]:
        """Return the connections. The search, which is slow, is repeated only if one has closed."""
        with contextlib.suppress(OSError):
            if self._known and all(os.fstat(each).st_ino == inode for each, inode in self._known):
                return [each for each, _ in self._known]
        return [each.descriptor for each in await self.find(if_more_than=0) or ()]

    def _peer_of(self, connection: socket.socket) -> str:
        if connection.family not in (socket.AF_INET, socket.AF_INET6):
            return ""
        peer = Endpoint.of(*connection.getpeername()[:2])
        return peer.peer if peer in self._endpoints else ""


@contextlib.contextmanager
def borrow_socket(descriptor: int) -> Iterator[socket.socket]:
    """Yield a socket object for a descriptor that belongs to someone else and stays open."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()
