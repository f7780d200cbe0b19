"""Stops and restarts gRPC's reading of single connections, for `flood_guard.py`.

A connection may close at any time, so failures are expected and are only logged.
"""

import logging
from urllib.parse import quote

from labrpc.grpc.accepted_sockets import AcceptedSocket, AcceptedSockets, borrow_socket
from labrpc.system import tcp

log = logging.getLogger("labrpc.grpc.connections")


class SuspendedSockets:
    """The TCP connections of one port, each named by the `peer()` of its calls."""

    def __init__(self, sockets: AcceptedSockets) -> None:
        self._sockets = sockets
        self._found: dict[str, AcceptedSocket] = {}
        self._listeners = sockets.listeners()
        self._listening: list[AcceptedSocket] = []

    def set_gate(self, *, is_closed: bool) -> None:
        """Choose whether new connections start suspended."""
        try:
            self._listening = self._listening or self._listeners.find_now()
            for each in self._listening:
                # No duplicate, which could fail: gRPC keeps these open for as long as the port is.
                with borrow_socket(each.descriptor) as listening:
                    (tcp.suspend_input if is_closed else tcp.resume_input)(listening)
        except OSError as error:
            log.debug("cannot change the listening sockets: %s", error)

    def is_suspended(self, peer: str) -> bool:
        """Examine a connection that `peers` has just returned."""
        try:
            with borrow_socket(self._found[peer].descriptor) as connection:
                return tcp.is_suspended(connection)
        except OSError as error:
            log.debug("cannot examine %s: %s", peer, error)
            return False

    def peers(self) -> list[str]:
        try:
            # gRPC escapes the brackets of an IPv6 address.
            self._found = {quote(each.peer, safe=":"): each for each in self._sockets.find_now()}
        except OSError as error:
            log.debug("cannot list the connections: %s", error)
        return list(self._found)

    def suspend(self, peer: str) -> None:
        if peer not in self._found and peer not in self.peers():
            return
        try:
            with self._sockets.duplicate(self._found[peer]) as connection:
                tcp.suspend_input(connection)
        except OSError as error:
            log.debug("cannot suspend %s: %s", peer, error)
            del self._found[peer]

    def unread_bytes(self, peer: str) -> int:
        try:
            # If the descriptor has been reused, the result only decides when `release` finds out.
            return tcp.unread_bytes(self._found[peer].descriptor) if peer in self._found else 0
        except OSError as error:
            log.debug("cannot examine %s: %s", peer, error)
            return 0

    def release(self, peer: str, *, reset: bool) -> None:
        if peer not in self._found:
            return
        try:
            with self._sockets.duplicate(self._found[peer]) as connection:
                try:
                    if reset:
                        tcp.reset(connection)
                finally:
                    tcp.resume_input(connection)
        except OSError as error:
            log.debug("cannot release %s: %s", peer, error)
