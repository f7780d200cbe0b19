"""Refuses Redis commands and HTTP writes that would reach a real cluster through a socket.

Fixtures may open sockets, and the test may use older ones, because they usually lead to other
services. Before the first request that shardkv might serve, a second connection to the same address
therefore asks the server what it is.
"""

import re
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partialmethod
from typing import Any, Final, NoReturn

from simulator.applications.clocks import Fake
from simulator.applications.processes import on_thread

REDIS_COMMAND: Final = re.compile(rb"\*\d+\r\n\$")
HTTP_WRITE: Final = re.compile(
    rb"GET /set\?|(PUT|POST|DELETE) "
    rb"/(add|append|batch|cluster|copies|delete|files|kv|renew|set|snapshot|ttl|txn)[/? ]"
)
PROBE_SECONDS: Final = 5.0
REPLY_BYTES_MAX: Final = 4096
Peer = tuple[str, int]


class SocketGuard:
    """Checks what Python's sockets send.

    Args:
        refuse: Raises the error for a request. It gets a description of the request.
    """

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._refuse = refuse
        self._may_be_gateway, self._is_node = cache(_may_be_gateway), cache(_is_node)

    def replacements(self) -> Iterator[tuple[type, str, object]]:
        """Yield each class, the name of one of its methods, and the replacement for that method."""

        def send(sender: socket.socket, real: Fake, data: Any, *rest: Any, **kwargs: Any) -> object:
            self._check(sender, data)
            return real(sender, data, *rest, **kwargs)

        def send_many(
            sender: socket.socket, real: Fake, parts: Iterable[Any], *rest: Any
        ) -> object:
            parts = list(parts)
            self._check(sender, parts[0] if parts else b"")
            return real(sender, parts, *rest)

        yield socket.socket, "send", partialmethod(send, socket.socket.send)
        yield socket.socket, "sendall", partialmethod(send, socket.socket.sendall)
        yield socket.socket, "sendmsg", partialmethod(send_many, socket.socket.sendmsg)
        yield ssl.SSLSocket, "send", partialmethod(send, ssl.SSLSocket.send)

    def _check(self, sender: socket.socket, data: Any) -> None:
        is_redis = REDIS_COMMAND.match(data)
        is_internet = sender.family in (socket.AF_INET, socket.AF_INET6)
        if not is_internet or not (is_redis or HTTP_WRITE.match(data)):
            return
        host, port = peer = sender.getpeername()[:2]
        if is_redis and self._may_be_gateway(peer):
            self._refuse(f"a command to {host}:{port}, which may be shardkv's Redis gateway,")
        if not is_redis and self._is_node(peer):
            self._refuse(f"an HTTP write to the shardkv node at {host}:{port}")


def _may_be_gateway(peer: Peer) -> bool:
    """A server that requires a password or TLS does not identify itself, so it may be a gateway."""
    try:
        reply = _ask(peer, b"*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n*1\r\n$4\r\nQUIT\r\n")
    except ConnectionRefusedError:  # The peer is a client, and the data is a reply to it.
        return False
    except OSError:
        return True
    return b"shardkv_version" in reply or not reply.startswith((b"$", b"-ERR unknown command"))


def _is_node(peer: Peer) -> bool:
    """Other services have the same paths, so only a server that identifies itself is a node."""
    request = b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    try:
        reply = _ask(peer, request)
    except OSError:
        return False
    return b'"title": "shardkv"' in reply or b'realm="shardkv"' in reply


def _ask(peer: Peer, request: bytes) -> bytes:
    with on_thread(None), socket.create_connection(peer, PROBE_SECONDS) as connection:
        socket.SocketType.sendall(connection, request)  # The base class is not guarded.
        with connection.makefile("rb") as replies:
            return replies.read(REPLY_BYTES_MAX)
