"""Refuses Redis commands and HTTP writes that would reach a real cluster through a socket.

Fixtures may open sockets, and the test may use older ones, because they usually lead to other
services. Before the first request that shardkv might serve, a second connection to the same address
therefore asks the server what it is.
"""

import re
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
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
Tls = tuple[ssl.SSLContext, str | None]
"""The context and the server name of a TLS connection."""


class SocketGuard:
    """Checks what Python's sockets send.

    Args:
        refuse: Raises the error for a request. It gets a description of the request.
    """

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._refuse = refuse
        self._is_gateway, self._is_node = cache(_is_gateway), cache(_is_node)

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
        tls = None
        if isinstance(sender, ssl.SSLSocket):
            tls = sender.context, sender.server_hostname
        if is_redis and self._is_gateway(peer, tls):
            self._refuse(f"a command to shardkv's Redis gateway at {host}:{port}")
        if not is_redis and self._is_node(peer):
            self._refuse(f"an HTTP write to shardkv's node at {host}:{port}")


def _is_gateway(peer: Peer, tls: Tls | None) -> bool:
    """A gateway names itself in `INFO`, and since 0.8.0 also without authentication."""
    request = b"SHARDKV\r\nINFO server\r\nQUIT\r\n"
    try:
        reply = _ask(peer, request, tls)
    except OSError:  # For example, the peer is a client, and the data is a reply to it.
        return False
    return b"shardkv_version" in reply


def _is_node(peer: Peer) -> bool:
    """Other services have the same paths, so only a server that identifies itself is a node."""
    request = b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    try:
        reply = _ask(peer, request)
    except OSError:
        return False
    return b'"title": "shardkv"' in reply or b'realm="shardkv"' in reply


def _ask(peer: Peer, request: bytes, tls: Tls | None = None) -> bytes:
    """Send a request with the methods that are not guarded, and return the reply."""
    with on_thread(None), ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(peer, PROBE_SECONDS))
        if tls is None:
            socket.SocketType.sendall(connection, request)
        else:
            context, name = tls
            connection = stack.enter_context(context.wrap_socket(connection, server_hostname=name))
            connection.write(request)
        return stack.enter_context(connection.makefile("rb")).read(REPLY_BYTES_MAX)
