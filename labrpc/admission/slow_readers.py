"""Bounds the memory of responses that clients have asked for and do not read.

A request of a few bytes can have a response of megabytes, which waits in its connection's buffer.
While those buffers together exceed a limit, the connections that make no progress are closed,
the largest first. Clients that keep reading are never affected.
"""

import asyncio
import logging
from typing import Final, Protocol

CHECK_SECONDS: Final = 0.5

log = logging.getLogger(__name__)


class BufferedTransport(Protocol):
    def get_write_buffer_size(self) -> int: ...

    def abort(self) -> None: ...


class SlowReaders:
    """The connections of one port whose writing is paused."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._unsent: dict[BufferedTransport, int | None] = {}  # As of the last check.
        self._is_check_scheduled = False

    def add(self, transport: BufferedTransport) -> None:
        """Record that a transport has paused writing."""
        self._unsent[transport] = None
        self._schedule_check()

    def discard(self, transport: BufferedTransport) -> None:
        """Record that a transport has resumed writing, or is closed."""
        self._unsent.pop(transport, None)

    def _schedule_check(self) -> None:
        if self._unsent and not self._is_check_scheduled:
            self._is_check_scheduled = True
            asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check)

    def _check(self) -> None:
        self._is_check_scheduled = False
        sizes = {transport: transport.get_write_buffer_size() for transport in self._unsent}
        stalled = [each for each, size in sizes.items() if size == self._unsent[each]]
        self._unsent.update(sizes)
        stalled.sort(key=sizes.__getitem__)
        total, closed = sum(sizes.values()), 0
        while stalled and total > self._bytes_max:
            transport = stalled.pop()
            total -= sizes[transport]
            closed += 1
            self.discard(transport)
            transport.abort()
        if closed:
            log.warning(
                "closed %d connections whose clients were not reading, because the unsent "
                "responses exceeded %d bytes",
                closed,
                self._bytes_max,
            )
        self._schedule_check()
