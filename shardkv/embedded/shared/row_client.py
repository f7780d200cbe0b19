"""Map the row table of a shared store's node, and that of each node that follows it.

A new client maps the table while it opens, so a program that only reads may never need a connection
to the node. A get never waits for a table. If it finds none with a current lease, it goes to the
node, and the event loop asks for the table in the background.
"""

import asyncio
import logging
import socket
from contextlib import suppress
from math import inf
from mmap import mmap
from pathlib import Path
from typing import Final
from weakref import WeakSet

from labrpc.clock import monotonic
from labrpc.system.clocks import monotonic_with_suspend
from labrpc.system.shared_memory import clock_identity, receive_mapping
from labrpc.system.sockets import connect_unix
from labrpc.system.support import register_at_fork
from raft.host.background import wait_for_event
from shardkv.embedded.shared.row_table import TableReader, table_label
from shardkv.util.lazy_import import fork_safe

log = logging.getLogger("shardkv.shared")

REQUEST_SECONDS: Final = 0.25
"""The minimum interval between two requests for the table."""
OPEN_SECONDS: Final = 0.05
"""How long a new client waits for the table. One that arrives later is still used."""


class RowClient:
    """One client's access to the table, from `start` until `stop`.

    Attributes:
        get: `TableReader.get`, for any thread.
    """

    def __init__(self) -> None:
        self._reader = TableReader(monotonic_with_suspend, self._on_lapse)
        self.get = self._reader.get
        self._loop: asyncio.AbstractEventLoop | None = None
        self._path = Path()
        self._cluster = b""
        self._request: socket.socket | None = None
        self._request_ended = asyncio.Event()
        self._requested_at = -inf

    def start(self, path: Path, cluster: bytes) -> None:
        """Use the tables that are offered on a socket for this store. Call this on the loop."""
        self._path, self._cluster = path, cluster
        self._loop = asyncio.get_running_loop()
        _started.add(self)

    async def fetch_table(self) -> None:
        """Ask for the table, and wait briefly for it. Call this after `start`."""
        self._send_request()
        if self._request is not None:
            self._request_ended.clear()
            await wait_for_event(self._request_ended, OPEN_SECONDS)  # The node is busy or paused.

    def stop(self) -> None:
        self._end_request()
        self._forget()

    def _forget(self) -> None:
        self._loop = None
        self._reader.drop()

    def _on_lapse(self) -> None:
        loop, now = self._loop, monotonic()
        if loop is not None and now - self._requested_at >= REQUEST_SECONDS:
            self._requested_at = now
            with suppress(RuntimeError):  # Another thread has closed the client and its loop.
                loop.call_soon_threadsafe(self._send_request)

    def _send_request(self) -> None:
        self._end_request()
        if self._loop is None:
            return
        try:
            self._request = connect_unix(self._path)
        except OSError as error:  # No node runs, or it shares no memory.
            log.debug("cannot ask for the store's shared memory: %s", error)
            self._reader.drop()
        else:
            self._loop.add_reader(self._request.fileno(), self._receive, self._request)

    def _receive(self, request: socket.socket) -> None:
        try:
            with fork_safe():
                label = table_label(self._cluster, clock_identity())
                if (memory := receive_mapping(request, label)) is not None:
                    _mappings.add(memory)
                    self._reader.use(memory)
        except OSError as error:
            log.debug("cannot map the store's shared memory: %s", error)
        finally:
            self._end_request()

    def _end_request(self) -> None:
        request, self._request = self._request, None
        if request is not None:
            if self._loop is not None:
                self._loop.remove_reader(request.fileno())
            request.close()
            self._request_ended.set()


_started: Final[WeakSet[RowClient]] = WeakSet()
_mappings: Final[WeakSet[mmap]] = WeakSet()


def _unmap_in_child() -> None:
    """A forked child is not a client until it connects, and it may become another user."""
    for client in _started:
        client._forget()
    for memory in _mappings:  # The stack frames of the parent's other threads may refer to these.
        memory.close()


register_at_fork(after_in_child=_unmap_in_child)
