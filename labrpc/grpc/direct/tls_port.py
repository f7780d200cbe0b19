"""The TLS handshakes of a port, limited in number and spread out in time.

asyncio notifies a protocol of a connection only after the TLS handshake. A limit enforced there
would miss connections that never send anything, each of which costs a socket. A handshake also
takes 1 to 15 ms of event loop time, so hundreds of clients reconnecting after an outage would block
the loop for as long as an election timeout. `TlsPort` therefore starts handshakes one at a time
and lets other work run in between. It skips the handshake of a client that has left meanwhile.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final
from zlib import crc32

from labrpc.limits import HANDSHAKE_SECONDS
from labrpc.system.accepting import has_peer_left, peek

HANDSHAKE_GAP_TURNS: Final = 3
"""Number of event loop iterations between the starts of two handshakes."""
SILENT_SECONDS: Final = 0.5
"""Time after which a connection that has sent nothing gives way to a new one at the limit."""
_SESSION_ID_OFFSET: Final = 43
_FINGERPRINT_BYTES: Final = 128

log = logging.getLogger("labrpc.grpc.tls_port")


class TlsPort:
    """Performs the TLS handshakes of the connections that a listener has accepted.

    Args:
        handshakes_max: The limit on connections that have not completed their handshake. A further
            connection replaces one that has been silent for `SILENT_SECONDS`, or is closed.
    """

    def __init__(self, tls: ssl.SSLContext, *, handshakes_max: int) -> None:
        self._tls = tls
        self._handshakes_max = handshakes_max
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._owned: set[socket.socket] = set()  # accepted, and not yet given to the event loop
        self._silent: dict[socket.socket, tuple[asyncio.Task[None], float]] = {}  # oldest first
        self._handshake_lock = asyncio.Lock()
        self._connect = asyncio.get_running_loop().connect_accepted_socket
        self.handshakes = 0

    @property
    def queued(self) -> int:
        """The number of clients that are waiting for their handshake to start."""
        return len(self._owned) - len(self._silent)

    def adopt(
        self, accepted: socket.socket, protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        """Take over an accepted socket. Its protocol is notified after the handshake."""
        if self.handshakes >= self._handshakes_max and not self._evict_silent():
            accepted.close()
            return
        self.handshakes += 1
        self._owned.add(accepted)
        task = self._spawn(self._handshake(accepted, protocol_factory))
        self._silent[accepted] = task, asyncio.get_running_loop().time()
        # A callback also runs for a task that is canceled before it starts.
        task.add_done_callback(partial(self._on_handshake_done, accepted))

    def close(self) -> None:
        """Close the connections that have not completed their handshake."""
        for task in self._tasks:
            task.cancel()

    def _spawn(self, work: "asyncio._CoroutineLike[None]") -> "asyncio.Task[None]":
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(lambda _: self._tasks.pop(task))
        return task

    def _evict_silent(self) -> bool:
        """Close the oldest connection that has sent nothing, and return whether there was one."""
        oldest = next(iter(self._silent), None)
        if oldest is None:
            return False
        task, since = self._silent[oldest]
        if asyncio.get_running_loop().time() - since < SILENT_SECONDS:
            return False
        del self._silent[oldest]
        task.cancel()
        return True

    def _on_handshake_done(self, accepted: socket.socket, _: object) -> None:
        self.handshakes -= 1
        self._silent.pop(accepted, None)
        if accepted in self._owned:
            self._owned.remove(accepted)
            accepted.close()

    async def _handshake(
        self, accepted: socket.socket, protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        try:
            accepted.setblocking(False)
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                if peek(accepted, 1) is None:
                    await _wait_readable(accepted)
                self._silent.pop(accepted, None)
                async with self._handshake_lock:
                    if has_peer_left(accepted):
                        return
                    handshake = self._spawn(self._hand_over(accepted, protocol_factory))
                    handshake.add_done_callback(_log_failure)
                    for _ in range(HANDSHAKE_GAP_TURNS):
                        await asyncio.sleep(0)
                await handshake
        except OSError, TimeoutError:  # SSLError is an OSError
            pass  # The caller or `_hand_over` closes the socket; `_log_failure` logs the cause.

    async def _hand_over(
        self, accepted: socket.socket, protocol_factory: Callable[[], asyncio.Protocol]
    ) -> None:
        """Give a socket to the event loop, which closes it if the handshake does not complete."""
        self._owned.remove(accepted)
        try:
            await self._connect(
                protocol_factory, accepted, ssl=self._tls,
                ssl_handshake_timeout=HANDSHAKE_SECONDS,
            )  # fmt: skip
        except OSError:  # possibly before the loop took the socket
            with contextlib.suppress(OSError):
                accepted.close()
            raise


def _log_failure(handshake: "asyncio.Task[object]") -> None:
    """Retrieve a handshake's error, even if the task that started it has timed out meanwhile."""
    if not handshake.cancelled() and (error := handshake.exception()) is not None:
        log.debug("a TLS handshake failed: %s", error)


async def _wait_readable(accepted: socket.socket) -> None:
    """Wait until the peer has sent data or closed the connection."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()

    def on_readable() -> None:
        if not ready.done():
            ready.set_result(None)

    loop.add_reader(accepted, on_readable)
    try:
        await ready
    finally:
        loop.remove_reader(accepted)


def class_of_hello(head: bytes) -> int:
    """Hash the cipher suites and first extensions of a ClientHello, which vary with the program."""
    if len(head) <= _SESSION_ID_OFFSET:
        return 0
    start = _SESSION_ID_OFFSET + 1 + head[_SESSION_ID_OFFSET]
    return crc32(head[start : start + _FINGERPRINT_BYTES])


def has_certificate(transport: asyncio.BaseTransport) -> bool:
    """Return whether a connection presented a certificate, or its port does not request one."""
    connection = transport.get_extra_info("ssl_object")
    if connection is None or connection.context.verify_mode == ssl.CERT_NONE:
        return True
    return connection.getpeercert(binary_form=True) is not None
