"""A TCP proxy that delays the traffic between nodes by a fixed time in each direction.

Nodes listen on 127.0.0.1 and advertise their peer port on 127.0.0.2, where the proxy listens on the
same port numbers. Clients connect to 127.0.0.1 and are not delayed.

The proxy runs as a process of its own. It waits with `select`, whose timeout has microsecond
resolution; that of epoll, and so of asyncio, is rounded up to a millisecond. It must do nothing
slow while it runs, such as reading /proc, because its pauses count as the store's latency.
"""

import contextlib
import select
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

NODE_HOST: Final = "127.0.0.1"
PROXY_HOST: Final = "127.0.0.2"


@contextlib.contextmanager
def delay_proxy(ports: Iterable[int], seconds: float) -> Iterator[None]:
    """Run the proxy for the duration of the block.

    Args:
        ports: The ports to mirror, whether or not a node listens on them yet.
        seconds: The one-way delay.
    """
    command = [sys.executable, "-P", __file__, str(seconds), *map(str, ports)]
    with subprocess.Popen(command, stdin=subprocess.PIPE):  # Closing the pipe stops the proxy.
        yield


class Proxy:
    """The proxy's sockets, and the data that it is holding back."""

    def __init__(self, ports: Iterable[int], seconds: float) -> None:
        self._seconds = seconds
        self._listeners = {socket.create_server((PROXY_HOST, port)) for port in ports}
        self._other_end: dict[socket.socket, socket.socket] = {}
        self._held: deque[tuple[float, socket.socket, bytes]] = deque()
        """When to send what, and where, in order of time. Empty data closes the socket."""

    def run(self) -> None:
        """Forward traffic until standard input is closed."""
        stop = sys.stdin.fileno()
        while True:
            timeout = None
            if self._held:
                timeout = max(0.0, self._held[0][0] - time.monotonic())
            watched: list[int | socket.socket] = [stop, *self._listeners, *self._other_end]
            for source in select.select(watched, [], [], timeout)[0]:
                if isinstance(source, int):
                    return
                if source in self._listeners:
                    self._accept(source)
                elif source in self._other_end:
                    self._receive(source)
            self._send_due()

    def _accept(self, listener: socket.socket) -> None:
        caller, _ = listener.accept()
        try:
            node = socket.create_connection((NODE_HOST, listener.getsockname()[1]))
        except ConnectionError:  # The node is down, which the caller learns from the close.
            caller.close()
            return
        for end in (caller, node):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._other_end |= {caller: node, node: caller}

    def _receive(self, source: socket.socket) -> None:
        try:
            data = source.recv(1 << 16)
        except ConnectionError:
            data = b""
        due, target = time.monotonic() + self._seconds, self._other_end[source]
        self._held.append((due, target, data))
        if not data:
            self._held.append((due, source, b""))
            del self._other_end[source], self._other_end[target]

    def _send_due(self) -> None:
        while self._held and self._held[0][0] <= time.monotonic():
            _, target, data = self._held.popleft()
            if not data:
                target.close()
                continue
            with contextlib.suppress(ConnectionError):  # The next read reports the closed socket.
                target.sendall(data)


if __name__ == "__main__":
    Proxy(map(int, sys.argv[2:]), float(sys.argv[1])).run()
