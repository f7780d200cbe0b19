"""Turns the plaintext sockets that a `Listener` hands over into asyncio connections."""

import asyncio
import logging
import socket
from collections.abc import Callable
from functools import partial


class SocketAdopter:
    """Owns each accepted socket until it has a transport, and closes it if that fails.

    Args:
        new_protocol: Creates a connection's protocol, given how long its first bytes have waited.
        log: The server's logger.
    """

    def __init__(
        self, new_protocol: Callable[[float], asyncio.BaseProtocol], log: logging.Logger
    ) -> None:
        self._new_protocol = new_protocol
        self._log = log
        self._tasks: dict[socket.socket, asyncio.Task[None]] = {}

    def adopt(self, connection: socket.socket, waited: float) -> None:
        """Start serving a socket whose first bytes have waited for this many seconds."""
        self._tasks[connection] = asyncio.create_task(self._connect(connection, waited))

    async def wait(self) -> None:
        """Wait until every socket has become a connection or has been closed."""
        await asyncio.gather(*self._tasks.values())

    async def _connect(self, connection: socket.socket, waited: float) -> None:
        new_protocol = partial(self._new_protocol, waited)
        try:
            await asyncio.get_running_loop().connect_accepted_socket(new_protocol, connection)
        except OSError as error:
            self._log.debug("cannot serve a connection: %s", error)
            connection.close()
        finally:
            del self._tasks[connection]
