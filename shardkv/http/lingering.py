"""The lingering close of an HTTP connection.

If a socket is closed while the client is still sending, the kernel resets the connection and the
client may lose the error response. The server therefore performs a lingering close: it shuts down
only its own side, and discards input until the client closes too (RFC 9112, section 9.6).
"""

import asyncio
from collections.abc import Callable

from shardkv.http.limits import (
    LINGER_SECONDS,
)


class LingeringTransport:
    """A transport wrapper with a lingering close, so that the client can still read its response.

    Args:
        sends: Returns whether the client is in the middle of sending a request. If it is not,
            `close` closes the connection immediately.
    """

    def __init__(self, transport: asyncio.Transport, sends: Callable[[], bool]) -> None:
        self._transport = transport
        self._is_client_sending = sends
        self._linger_timer: asyncio.TimerHandle | None = None
        # Every request calls these two methods, so they are bound directly to the transport until
        # output ends.
        self.write: Callable[[bytes], None] = transport.write
        self.is_closing: Callable[[], bool] = transport.is_closing
        self.abort = transport.abort
        self.pause_reading = transport.pause_reading
        self.resume_reading = transport.resume_reading
        self.get_extra_info = transport.get_extra_info
        self.get_write_buffer_size = transport.get_write_buffer_size

    def close(self) -> None:
        if self.is_closing():
            return
        if not self._is_client_sending():
            self._transport.close()
            return
        # TLS cannot half-close, but the client knows the response's length.
        if self._transport.can_write_eof():
            self._transport.write_eof()
        self._end_output()
        self._transport.resume_reading()
        loop = asyncio.get_running_loop()
        self._linger_timer = loop.call_later(LINGER_SECONDS, self._transport.close)

    def on_connection_lost(self) -> None:
        """Stop waiting for the client to close, since the connection is lost."""
        self._end_output()
        if self._linger_timer is not None:
            self._linger_timer.cancel()

    def _end_output(self) -> None:
        self.write, self.is_closing = lambda data: None, lambda: True
