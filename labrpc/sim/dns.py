"""Stale DNS in the simulated network.

While a name is stale, a new connection to it reaches the wrong process. As with TCP, that
connection outlives the stale record. It lasts until the other process exits or the client
disconnects.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, Protocol

from labrpc.address_book import AddressBook, Peer
from labrpc.transport import Address

UNVERIFIED_SECONDS: Final = 5.0
"""How long a connection to a peer that cannot be verified lasts, as in the gRPC transport."""


class _Process(Protocol):
    address: Address
    alive: bool


class Resolver[P: _Process]:
    """The resolver that decides which process one transport reaches under each name.

    Args:
        stale: The network's stale records, each mapping a name to the process that now has its old
            IP address.
        process: Returns the process that really has a name, or None if it is down.
        on_wrong_peer: Called whenever the book rejects a peer.
    """

    def __init__(
        self,
        stale: Mapping[Address, Address],
        process: Callable[[Address], P | None],
        book: AddressBook,
        on_wrong_peer: Callable[[], None],
    ) -> None:
        self._stale = stale
        self._process = process
        self._book = book
        self._on_wrong_peer = on_wrong_peer
        self._misdirected: dict[Address, tuple[P, float]] = {}  # with the time of the connection

    def resolve(self, to: Address) -> P | None:
        """Return the process that receives what is sent to `to`, or None without a connection."""
        if to not in self._stale and to not in self._misdirected:
            return self._process(to)
        now = asyncio.get_running_loop().time()
        connection = self._misdirected.pop(to, None)
        if connection is None or self._is_closed(to, *connection, now):
            found = self._process(self._stale.get(to, to))
            if found is None or found.address == to:
                return found
            connection = found, now
        if self._book.mismatch(to, _peer(connection[0])):
            self._on_wrong_peer()
            return None
        self._misdirected[to] = connection
        return connection[0]

    def _is_closed(self, to: Address, process: P, since: float, now: float) -> bool:
        expired = now - since >= UNVERIFIED_SECONDS and self._book.is_unverified(to, _peer(process))
        return expired or not process.alive


def _peer(process: _Process) -> Peer:
    return Peer(process.address, process.address)  # a simulated node is named after its address
