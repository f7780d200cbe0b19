"""The end of a connection: clients that gave up waiting, and clients that are still sending."""

import asyncio
from enum import Enum
from typing import Final

GAVE_UP_SECONDS: Final = 0.25
"""A client that closes after waiting this long for a reply is assumed to have timed out.

TCP does not reveal why a client closed. One that timed out will probably retry its commands, so the
gateway must not send them. One that closes right after its last request is either not interested in
the replies or has only half-closed the connection, and expects its commands to run.
"""
LINGER_IDLE_SECONDS: Final = 1.0
LINGER_SECONDS_MAX: Final = 30.0


class Phase(Enum):
    """How far a connection has closed. No transition leads back to an earlier phase."""

    OPEN = 0
    HALF_CLOSED = 1  # The input has ended, but the requests in it still run.
    DISCONNECTED = 2  # Likewise, and their replies are discarded.
    CLOSING = 3  # From here on, no more requests are accepted. Pending replies are sent.
    REJECTING = 4  # Closing after bad input, while the client may still be sending.
    LINGERING = 5  # The error reply has been sent; see `LingeringClose`.
    CLOSING_AT_EOF = 6  # Closing, and the input has ended.
    FINISHING = 7  # Disconnected, and only the commands in flight remain.
    ABORTED = 8  # The gateway gave up on the commands, and the transport is closing.
    DROPPED = 9  # Aborted and disconnected.

    def __init__(self, rank: int) -> None:  # Attributes, because every command reads them.
        self.is_closing = rank >= 3
        self.is_aborted = rank >= 8
        self.is_eof = rank >= 6 or self.name in ("HALF_CLOSED", "DISCONNECTED")
        self.is_disconnected = self.name in ("DISCONNECTED", "FINISHING", "DROPPED")
        self.is_lingering = self.name == "LINGERING"


Trigger = Enum("Trigger", "EOF LOST CLOSE BAD_INPUT FLUSHED ABORT")
_AFTER_EOF: Final = {Phase.HALF_CLOSED: Phase.CLOSING_AT_EOF, Phase.DISCONNECTED: Phase.FINISHING}
TRANSITIONS: Final[dict[Trigger, dict[Phase, Phase]]] = {
    Trigger.EOF: {Phase.OPEN: Phase.HALF_CLOSED}
    | dict.fromkeys((Phase.CLOSING, Phase.REJECTING), Phase.CLOSING_AT_EOF),
    Trigger.LOST: {p: Phase.FINISHING if p.is_closing else Phase.DISCONNECTED for p in Phase}
    | dict.fromkeys((Phase.ABORTED, Phase.DROPPED), Phase.DROPPED),
    Trigger.CLOSE: {Phase.OPEN: Phase.CLOSING, **_AFTER_EOF},
    Trigger.BAD_INPUT: {Phase.OPEN: Phase.REJECTING, **_AFTER_EOF},
    Trigger.FLUSHED: {Phase.REJECTING: Phase.LINGERING},
    Trigger.ABORT: {p: Phase.DROPPED if p.is_disconnected else Phase.ABORTED for p in Phase},
}
"""The next phase for each trigger. A phase that is not listed stays as it is."""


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
