"""A TLS port on the loop that bounds connections before their handshakes, and spreads those out.

asyncio tells a protocol of a connection only after the TLS handshake. A bound that is kept there
does not see connections that never say anything, and each of them costs a socket. Besides, a
handshake takes one to fifteen milliseconds of the loop's time. If hundreds of clients came back
together after an outage, the loop would stand still for as long as an election takes. So here one
handshake begins after the other, and other work gets its turn in between.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Final

from labrpc.limits import HANDSHAKE_SECONDS

GREETING_TURNS: Final = 3
"""After a handshake has begun, the next one waits for this many turns of the loop."""

log = logging.getLogger(__name__)


class TlsPort:
    """Listens at a port, and speaks TLS on all connections.

    Args:
        make: Makes the protocol of a connection, once its handshake is over.
        strangers_max: How many connections may be in or before their handshakes. Any more are
            closed at once.
    """

    def __init__(
        self, make: Callable[[], asyncio.Protocol], tls: ssl.SSLContext, *, strangers_max: int
    ) -> None:
        self._make, self._tls, self._strangers_max = make, tls, strangers_max
        self._sockets: list[socket.socket] = []
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._greeting = asyncio.Lock()
        self._connect = asyncio.get_running_loop().connect_accepted_socket
        self.strangers = 0

    async def open(self, host: str | None, port: int, *, backlog: int = 100) -> None:
        """Listen on all addresses of the host; None: of this machine. Raises OSError."""
        loop = asyncio.get_running_loop()
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        try:
            for family, _, _, _, address in dict.fromkeys(found):
                listening = socket.socket(family, socket.SOCK_STREAM)
                self._sockets.append(listening)
                listening.setblocking(False)
                listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                listening.bind(address)
                listening.listen(backlog)
        except OSError:
            self.close()
            raise
        for listening in self._sockets:
            self._begin(self._accept(listening))

    def close(self) -> None:
        """Accept no more connections. Those whose handshakes are over stay."""
        for task in self._tasks:
            task.cancel()
        for listening in self._sockets:
            listening.close()

    def _begin(self, work: "asyncio._CoroutineLike[None]") -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda _: self._tasks.pop(task))

    async def _accept(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                stranger, _ = await loop.sock_accept(listening)
            except OSError:  # no descriptor is left, or the other side has gone again
                await asyncio.sleep(1.0)
                continue
            if self.strangers >= self._strangers_max:
                stranger.close()
                continue
            self.strangers += 1
            self._begin(self._meet(stranger))

    async def _meet(self, stranger: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        try:
            stranger.setblocking(False)
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                await _readable(stranger)
                async with self._greeting:
                    handshake = loop.create_task(
                        self._connect(
                            self._make, stranger, ssl=self._tls,
                            ssl_handshake_timeout=HANDSHAKE_SECONDS,
                        )
                    )  # fmt: skip
                    handshake.add_done_callback(_note_failure)
                    for _ in range(GREETING_TURNS):
                        await asyncio.sleep(0)
                await handshake
        except (OSError, TimeoutError):  # SSLError is an OSError
            with contextlib.suppress(OSError):
                stranger.close()
        finally:
            self.strangers -= 1


def _note_failure(handshake: "asyncio.Task[object]") -> None:
    """Retrieve a handshake's error, even if the task that started it has timed out meanwhile."""
    if not handshake.cancelled() and (error := handshake.exception()) is not None:
        log.debug("a TLS handshake failed: %s", error)


async def _readable(stranger: socket.socket) -> None:
    """Return once the other side has said something, or has left."""
    loop = asyncio.get_running_loop()
    there: asyncio.Future[None] = loop.create_future()

    def said() -> None:
        if not there.done():
            there.set_result(None)

    loop.add_reader(stranger, said)
    try:
        await there
    finally:
        loop.remove_reader(stranger)
