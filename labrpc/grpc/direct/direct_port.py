"""The server side of direct connections (`direct.py`): offers, and the ports that accept them.

A firewall rule can name only a fixed port, so a gRPC port accepts its direct connections at a fixed
offset from its own number. Another node or program may need that port, though, and has priority.
The fixed port is therefore only borrowed (`addresses.mark_borrowed`): it is open while an offer is
pending, usually for one round trip. Established connections do not prevent another listener that
sets `SO_REUSEADDR`. If the port is taken, the offer names an ephemeral port instead.

**Invariant: a key is valid only while the port that it was offered for is open.** A late peer may
reveal its key to the port's next owner, which must not be able to use it.
"""

import asyncio
import contextlib
import errno
import logging
import secrets
import socket
import ssl
import stat
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from labrpc.grpc import addresses
from labrpc.grpc.direct.direct import KEY_BYTES, DirectConnection
from labrpc.grpc.direct.missed_offers import RECENT_SECONDS, MissedOffers
from labrpc.grpc.direct.tls_port import TlsPort
from labrpc.limits import CONNECTIONS_MAX, HANDSHAKE_SECONDS, MESSAGE_BYTES_MAX
from labrpc.transport import Address

MISSED_SECONDS: Final = 0.25
"""Age from which a withdrawn offer counts as missed. A peer that leaves earlier has probably just
exited."""
_HOSTS_SHOWN: Final = 3
_ACCEPT_PAUSE_SECONDS: Final = 1.0
_LINGER_SECONDS: Final = 0.1
_PORT_TRIES: Final = 8
_UNIX_PORT: Final = 1
_PORT_MAX: Final = 65535
_WILDCARD_HOSTS: Final = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - only compared with
"""Hosts for which gRPC listens on all IPv4 and IPv6 addresses of the machine."""

log = logging.getLogger("labrpc.grpc.direct_port")


class DirectOffer:
    """An offer of a direct connection to one peer.

    Attributes:
        number: The port that the peer must dial.
        is_expected: Whether the peer dialed the advertised address. Any other address, such as a
            load balancer's, serves only to discover the cluster and need not lead to the port.
        caller: The IP address from which the peer's gRPC stream came.
        was_awaited: Whether the peer has tried to connect for as long as it is going to.
    """

    def __init__(self, port: "DirectPort", listener: "_Listener", number: int, caller: str) -> None:
        loop = asyncio.get_running_loop()
        self._port = port
        self.listener = listener
        self.number = number
        self.caller = caller
        self.key = secrets.token_bytes(KEY_BYTES)
        self.is_expected = self.was_awaited = False
        self.made_at = loop.time()
        self.accepted: asyncio.Future[DirectConnection] = loop.create_future()

    def close(self) -> None:
        """Withdraw the offer, or close its connection. Call this exactly once."""
        self._port.release(self)
        if self.accepted.done() and not self.accepted.cancelled():
            self._port.close_connection(self.accepted.result())
        self.accepted.cancel()


class DirectPort:
    """The offers and listeners for the direct connections that accompany one gRPC port.

    Args:
        offset: The distance from the gRPC port to the fixed port, or 0 for an ephemeral port only.
        connections_max: The limit on direct connections, and separately on connections that have
            not yet presented a key. Without it, each of the many streams on a gRPC connection could
            cost this process a socket.
    """

    def __init__(
        self, tls: ssl.SSLContext | None, *, offset: int = 0, connections_max: int = CONNECTIONS_MAX
    ) -> None:
        self._offset = offset
        self._connections_max = connections_max
        self._tls: TlsPort | None = None
        if tls is not None:
            self._tls = TlsPort(tls, handshakes_max=connections_max)
        self._connections = 0  # offered or established, until their streams close
        self._hosts: list[addresses.ResolvedAddress] | str = []  # see `_Listener`
        self._address = Address("")
        self._bound = self._advertised = 0  # the numbers of the gRPC port
        self._fixed: _Listener | None = None
        self._ephemeral: _Listener | None = None
        self._offers: dict[bytes, DirectOffer] = {}
        self._adopting: set[asyncio.Task[object]] = set()
        self._unauthenticated: dict[DirectConnection, asyncio.Task[None]] = {}
        self._fixed_misses = MissedOffers()
        self._ephemeral_misses = MissedOffers()
        self._lingering: list[DirectConnection] = []  # see `abort_lingering`
        self._fixed_error = ""  # why the latest attempt to open the fixed port failed, if it did
        self._is_closed = False
        self.offers_missed = 0
        """The number of offers that a peer did not accept although it waited."""

    async def open(self, host: str, grpc_port: int, advertised: Address | None = None) -> None:
        """Prepare to listen on all addresses of the gRPC port's host, or raise `OSError`.

        Args:
            host: If it is in `_WILDCARD_HOSTS`, listen on all addresses of this machine.
            advertised: The address that peers are told. If its port is not `grpc_port`, a port
                mapping forwards the one to the other.
        """
        self._hosts = await addresses.resolve(None if host in _WILDCARD_HOSTS else host, 0)
        self._address = advertised or Address(f"{host}:{grpc_port}")
        self._bound, self._advertised = grpc_port, addresses.port_of(self._address) or grpc_port
        if self._fixed_number is None:
            self._ephemeral = self._listen_on_any_port()

    def open_unix(self, grpc_path: str) -> None:
        """Prepare to listen beside gRPC's Unix socket, from the first offer on."""
        self._hosts = grpc_path

    @property
    def _fixed_number(self) -> int | None:
        """The number of the fixed port, or None if there is none."""
        number = self._bound + self._offset
        return number if self._offset and number <= _PORT_MAX else None

    @property
    def has_capacity(self) -> bool:
        """Whether another connection can be offered."""
        return self._connections < self._connections_max

    @property
    def _needs_ephemeral(self) -> bool:
        return self._fixed_number is None or bool(self._fixed_error)

    def warning(self, fallback_callers: Sequence[str]) -> str:
        """Return advice if peers cannot reach the port that they are offered, and "" otherwise.

        Args:
            fallback_callers: The IP address of each open stream that has fallen back to gRPC.
        """
        misses = self._ephemeral_misses if self._needs_ephemeral else self._fixed_misses
        hosts = misses.blocked_hosts(set(fallback_callers), asyncio.get_running_loop().time())
        if not hosts:
            return ""
        if count := sum(caller in hosts for caller in fallback_callers):
            streams = "1 stream" if count == 1 else f"{count} streams"
            problem = f"{streams} on port {self._bound} fell back from direct connections to gRPC"
        else:
            problem = (
                f"callers of port {self._bound} fell back from direct connections to gRPC in the "
                f"last {RECENT_SECONDS / 60:g} minutes"
            )
        if self._fixed_number is None:
            advice = "set direct_port_offset so that it selects a port that they can reach"
        elif self._fixed_error:
            advice = (
                f"free port {self._fixed_number} ({self._fixed_error}), change direct_port_offset"
            )
        else:
            shown = ", ".join(hosts[:_HOSTS_SHOWN])
            if len(hosts) > _HOSTS_SHOWN:
                shown += " and others"
            advice = (
                f"open TCP port {self._advertised + self._offset} in the firewall, proxy or port "
                f"mapping for {shown}"
            )
        return f"{problem}, which is slower; {advice}, or set direct_connections: false"

    def offer(self, dialed: str, caller: str) -> DirectOffer | None:
        """Offer a connection to a peer at the IP address `caller` that dialed `dialed`.

        Return None if there is no capacity or no port, or if the peer dialed neither the bound nor
        the advertised port. It then came through a proxy or tunnel that this node knows nothing
        about. A direct connection must not bypass it, and its neighboring ports could be anything.
        """
        port = dialed.rpartition(":")[2]
        if self._is_closed or not self.has_capacity:
            return None
        if isinstance(self._hosts, str):
            offer = self._offer_ephemeral(caller)
        elif port == str(self._bound):
            offer = self._offer_fixed(self._bound, caller) or self._offer_ephemeral(caller)
        elif port == str(self._advertised):  # no mapping leads to an ephemeral port
            offer = self._offer_fixed(self._advertised, caller)
        else:
            return None
        if offer is not None:
            offer.is_expected = dialed == self._address
            self._connections += 1
            self._offers[offer.key] = offer
            offer.listener.misses.on_offered(caller)
        return offer

    def release(self, offer: DirectOffer) -> None:
        """Withdraw an offer, or record that its connection has closed."""
        self._connections -= 1
        now = asyncio.get_running_loop().time()
        was_pending = self._offers.pop(offer.key, None) is not None
        if was_pending and offer.is_expected and now - offer.made_at >= MISSED_SECONDS:
            self.offers_missed += 1
            if offer.was_awaited:
                offer.listener.misses.on_missed(offer.caller, offer.made_at)
        self._close_unused()

    def close_connection(self, connection: DirectConnection) -> None:
        """Start closing the connection of an offer."""
        connection.close()
        if self._tls is not None:
            self._lingering = [one for one in (*self._lingering, connection) if not one.lost]

    async def close(self) -> None:
        """Stop accepting connections. Authenticated ones stay open until their streams close."""
        self._is_closed = True
        self._offers.clear()
        self._close_unused()
        if self._tls is not None:
            self._tls.close()
        await asyncio.gather(*self._adopting, return_exceptions=True)
        tasks = list(self._unauthenticated.values())
        for connection, task in self._unauthenticated.items():
            connection.abort()
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def abort_lingering(self) -> None:
        """Abort the TLS connections that are still open. Call this after all streams have closed.

        Closing one waits for the peer's `close_notify`. A blocking client does not read from an
        idle connection, so it sends none, and the socket would outlive the event loop.
        """
        if all(connection.lost for connection in self._lingering):
            return
        await asyncio.sleep(_LINGER_SECONDS)  # The last responses may still be in a buffer.
        for connection in self._lingering:
            connection.abort()

    def _offer_fixed(self, dialed_port: int, caller: str) -> DirectOffer | None:
        number = dialed_port + self._offset
        if self._fixed_number is None or number > _PORT_MAX:
            return None
        try:
            addresses.check_not_reclaimed(self._fixed_number)
            self._fixed = self._fixed or _Listener(
                self._hosts, self._fixed_number, self._adopt, self._fixed_misses
            )
        except OSError as error:
            self._fixed_error = error.strerror or str(error)
            return None
        self._fixed_error = ""
        return DirectOffer(self, self._fixed, number, caller)

    def _close_unused(self) -> None:
        """Close the ports without a pending offer, except an ephemeral one that is still needed."""
        used = {offer.listener for offer in self._offers.values()}
        if self._fixed is not None and self._fixed not in used:
            self._fixed.close()
            self._fixed = None
        is_needed = self._needs_ephemeral and not self._is_closed
        if self._ephemeral is not None and self._ephemeral not in used and not is_needed:
            self._ephemeral.close()
            self._ephemeral = None

    def _offer_ephemeral(self, caller: str) -> DirectOffer | None:
        if self._ephemeral is None:
            try:
                self._ephemeral = self._listen_on_any_port()
            except OSError as error:
                log.debug("cannot open a port for direct connections: %s", error)
                return None
        return DirectOffer(self, self._ephemeral, self._ephemeral.number, caller)

    def _listen_on_any_port(self) -> "_Listener":
        for _ in range(_PORT_TRIES - 1):
            # The port that the first address gets may be in use on another address.
            with contextlib.suppress(OSError):
                return _Listener(self._hosts, 0, self._adopt, self._ephemeral_misses)
        return _Listener(self._hosts, 0, self._adopt, self._ephemeral_misses)

    def _adopt(self, accepted: socket.socket) -> None:
        """Take over an accepted socket."""
        # An unauthenticated connection may send nothing longer than a key.
        protocol = partial(DirectConnection, self._on_connection, message_bytes_max=KEY_BYTES)
        if self._tls is not None and not self._is_closed:
            self._tls.adopt(accepted, protocol)
        elif self._is_closed or len(self._adopting) >= self._connections_max:
            accepted.close()
        else:
            task = asyncio.get_running_loop().create_task(_hand_over(accepted, protocol))
            self._adopting.add(task)
            task.add_done_callback(self._adopting.discard)

    def _on_connection(self, connection: DirectConnection) -> None:
        if len(self._unauthenticated) >= self._connections_max:
            connection.abort()
            return
        task = asyncio.get_running_loop().create_task(self._authenticate(connection))
        self._unauthenticated[connection] = task
        task.add_done_callback(lambda _: self._unauthenticated.pop(connection))

    async def _authenticate(self, connection: DirectConnection) -> None:
        """Match a connection to the offer whose key it presents, or abort it if there is none."""
        offer = None
        with contextlib.suppress(TimeoutError, ConnectionResetError):
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                offer = self._offers.pop(await connection.read() or b"", None)
                if offer is not None:
                    now = asyncio.get_running_loop().time()
                    offer.listener.misses.on_connected(offer.caller, now)
                    self._close_unused()
                    connection.message_bytes_max = MESSAGE_BYTES_MAX
                    await connection.write(b"")
        if offer is None or offer.accepted.done():
            connection.abort()
        else:
            offer.accepted.set_result(connection)


class _Listener:
    """Listening sockets with one port number. Opening and closing them never blocks or awaits.

    Args:
        hosts: The addresses to listen on, or the path of gRPC's Unix socket.
        number: The port to borrow, or 0 for an ephemeral one.
        on_accept: Takes over each accepted socket.

    Raises:
        OSError: The port cannot be opened on one of the addresses that this machine has.
    """

    def __init__(
        self,
        hosts: Sequence[addresses.ResolvedAddress] | str,
        number: int,
        on_accept: Callable[[socket.socket], None],
        misses: MissedOffers,
    ) -> None:
        self.number = number
        self._on_accept = on_accept
        self.misses = misses
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        with contextlib.ExitStack() as opened:
            if isinstance(hosts, str):
                self._open_unix(hosts, opened)
            else:
                self._open_tcp(hosts, number, opened)
            self._opened = opened.pop_all()
        for listening in self._sockets:
            self._watch(listening)

    def _open_tcp(
        self, hosts: Sequence[addresses.ResolvedAddress], number: int, opened: contextlib.ExitStack
    ) -> None:
        for host in hosts:
            if number:
                opened.enter_context(addresses.mark_borrowed(host.at(number)))
            try:
                listening = opened.enter_context(host.at(self.number).bind(socket.SOCK_STREAM))
            except OSError as error:
                if error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):  # IPv6 is off
                    continue
                raise
            listening.listen(socket.SOMAXCONN)
            listening.setblocking(False)
            self.number = listening.getsockname()[1]
            self._sockets.append(listening)
        if not self._sockets:
            raise OSError(errno.EADDRNOTAVAIL, "the host has no address on this machine")

    def _open_unix(self, grpc_path: str, opened: contextlib.ExitStack) -> None:
        self.number = _UNIX_PORT
        path = Path(addresses.unix_port_path(grpc_path, self.number))
        with contextlib.suppress(FileNotFoundError):
            if stat.S_ISSOCK(path.lstat().st_mode):  # left by the gRPC socket's previous owner
                path.unlink()
        listening = opened.enter_context(socket.socket(socket.AF_UNIX))
        listening.bind(str(path))
        opened.callback(path.unlink, missing_ok=True)
        listening.listen(socket.SOMAXCONN)
        listening.setblocking(False)
        self._sockets.append(listening)

    def close(self) -> None:
        """Close the port, after accepting the queued connections, whose hosts have reached it."""
        sockets, self._sockets = self._sockets, []
        for listening in sockets:
            self._accept(listening)
            self._loop.remove_reader(listening)
        self._opened.close()

    def _watch(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            self._loop.add_reader(listening, self._accept, listening)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(socket.SOMAXCONN):
            try:
                accepted, caller = listening.accept()
            except BlockingIOError:
                return
            except ConnectionError:  # the peer has already disconnected
                continue
            except OSError as error:  # out of file descriptors
                log.debug("cannot accept a direct connection: %s", error)
                self._loop.remove_reader(listening)
                self._loop.call_later(_ACCEPT_PAUSE_SECONDS, self._watch, listening)
                return
            # asyncio sets this only on sockets that it has created.
            with contextlib.suppress(OSError):  # the peer has already disconnected
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            host = caller[0] if caller else ""  # The peer of a Unix socket has no address.
            self.misses.on_connected(host, self._loop.time())  # even if its handshake fails
            self._on_accept(accepted)


async def _hand_over(accepted: socket.socket, protocol: Callable[[], DirectConnection]) -> None:
    """Give a plaintext socket to the event loop."""
    try:
        await asyncio.get_running_loop().connect_accepted_socket(protocol, accepted)
    except OSError as error:
        log.debug("a direct connection closed while it was being accepted: %s", error)
        with contextlib.suppress(OSError):  # the loop may have closed it
            accepted.close()
