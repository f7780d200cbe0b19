"""The end of a connection: clients that gave up waiting, and clients that are still sending."""

import asyncio
from typing import Final

GAVE_UP_SECONDS: Final = 0.25
"""A client that closes after waiting this long for a reply is assumed to have timed out.

TCP does not reveal why a client closed. One that timed out will probably retry its commands, so the
gateway must not send them. One that closes right after its last request is either not interested in
the replies or has only half-closed the connection, and expects its commands to run.
"""
LINGER_IDLE_SECONDS: Final = 1.0
LINGER_SECONDS_MAX: Final = 30.0


class LingeringClose:
    """Closes a connection once the client has stopped sending.

    Closing a socket with unread input resets the connection, so a client that is still sending its
    request would never read the error reply. The protocol must discard the input and set
    `has_input`.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self.has_input = False
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + LINGER_SECONDS_MAX
        self._timer = self._loop.call_later(LINGER_IDLE_SECONDS, self._check)
        if transport.can_write_eof():
            transport.write_eof()
        transport.resume_reading()

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self) -> None:
        if self.has_input and self._loop.time() < self._deadline:
            self.has_input = False
            self._timer = self._loop.call_later(LINGER_IDLE_SECONDS, self._check)
        else:
            self._transport.close()
