"""A TCP proxy that delays the traffic between nodes by a fixed time in each direction.

Nodes listen on 127.0.0.1 and advertise their peer port on 127.0.0.2, where the proxy listens on the
same port numbers. Clients connect to 127.0.0.1 and are not delayed.

Besides the ports that it is given, the proxy mirrors those on which it finds a node listening,
because shardkv up to 0.5.0 opens ephemeral ports for direct connections. It looks for them before
it forwards a node's first response on a connection, so it knows a port before a peer is offered it.

The proxy runs as a process of its own. It waits with `select`, whose timeout has microsecond
resolution; that of epoll, and so of asyncio, is rounded up to a millisecond.
"""

import contextlib
import select
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

NODE_HOST: Final = "127.0.0.1"
PROXY_HOST: Final = "127.0.0.2"
_TCP_LISTEN: Final = "0A"


@contextlib.contextmanager
def delay_proxy(pids: Iterable[int], ports: Iterable[int], seconds: float) -> Iterator[None]:
    """Run the proxy for the duration of the block.

    Args:
        pids: The nodes whose other ports to mirror, which may still be starting. Looking for those
            stalls all traffic, so do not list etcd, which opens a connection every five seconds.
        ports: The ports to mirror from the start, whether or not a node listens on them.
        seconds: The one-way delay.
    """
    mirrored = ",".join(map(str, ports))
    command = [sys.executable, "-P", __file__, str(seconds), mirrored, *map(str, pids)]
    with subprocess.Popen(command, stdin=subprocess.PIPE):  # Closing the pipe stops the proxy.
        yield


def listening_ports(pid: int) -> set[int]:
    """Return the TCP ports on which a process listens."""
    sockets = set()
    with contextlib.suppress(FileNotFoundError):  # The process has exited.
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # The descriptor has been closed.
                sockets.add(str(descriptor.readlink()))
    tables = (table for table in map(Path, ("/proc/net/tcp", "/proc/net/tcp6")) if table.exists())
    rows = (line.split() for table in tables for line in table.read_text().splitlines()[1:])
    return {
        int(row[1].rpartition(":")[2], 16)
        for row in rows
        if row[3] == _TCP_LISTEN and f"socket:[{row[9]}]" in sockets
    }


class Proxy:
    """The proxy's sockets, and the data that it is holding back."""

    def __init__(self, pids: Iterable[int], seconds: float) -> None:
        self._pids, self._seconds = tuple(pids), seconds
        self._mirrored: set[int] = set()
        self._unanswered: set[socket.socket] = set()
        """Connections to nodes on which the node has not sent anything yet."""
        self._listeners: set[socket.socket] = set()
        self._other_end: dict[socket.socket, socket.socket] = {}
        self._held: deque[tuple[float, socket.socket, bytes]] = deque()
        """When to send what, and where, in order of time. Empty data closes the socket."""

    def run(self, ports: Iterable[int]) -> None:
        """Forward traffic until standard input is closed."""
        self._mirror(ports)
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

    def _mirror(self, ports: Iterable[int]) -> None:
        for port in set(ports) - self._mirrored:
            self._mirrored.add(port)
            self._listeners.add(socket.create_server((PROXY_HOST, port)))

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
        self._unanswered.add(node)

    def _receive(self, source: socket.socket) -> None:
        try:
            data = source.recv(1 << 16)
        except ConnectionError:
            data = b""
        if source in self._unanswered and data:
            self._unanswered.remove(source)
            self._mirror(port for pid in self._pids for port in listening_ports(pid))
        due, target = time.monotonic() + self._seconds, self._other_end[source]
        self._held.append((due, target, data))
        if not data:
            self._held.append((due, source, b""))
            del self._other_end[source], self._other_end[target]
            self._unanswered -= {source, target}

    def _send_due(self) -> None:
        while self._held and self._held[0][0] <= time.monotonic():
            _, target, data = self._held.popleft()
            if not data:
                target.close()
                continue
            with contextlib.suppress(ConnectionError):  # The next read reports the closed socket.
                target.sendall(data)


if __name__ == "__main__":
    Proxy(map(int, sys.argv[3:]), float(sys.argv[1])).run(map(int, sys.argv[2].split(",")))
