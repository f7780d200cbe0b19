"""Create a node's row table in shared memory, and hand it to clients.

Each connection to the table's socket receives the table's label and descriptor, and is closed. The
socket's directory admits only those who may open the store, and the memory has no other name. It is
sealed, so no client can change or resize it.
"""

import asyncio
import logging
import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from labrpc.system.descriptors import close_now
from labrpc.system.resources import address_space_limit, memory_bytes
from labrpc.system.shared_memory import clock_identity, create_sealed, send_descriptor
from labrpc.system.sockets import unix_family
from shardkv.common.limits import MIB
from shardkv.datadir.shared_files import LEASE_SECONDS, ROWS_SOCKET
from shardkv.embedded.shared.row_mirror import RowMirror
from shardkv.embedded.shared.row_table import (
    TABLE_BYTES_MAX,
    TABLE_BYTES_MIN,
    TableWriter,
    table_label,
)
from shardkv.group.server.group import GroupServer

log = logging.getLogger("shardkv.shared")

MEMORY_DIVISOR: Final = 16
"""The table may take this fraction of the memory that the node can use."""


class RowServer:
    """Shares a group's rows while `sharing` is active. Its owner must keep renewing the lease."""

    def __init__(self) -> None:
        self._table: TableWriter | None = None
        self._is_behind: Callable[[], bool] = bool

    def renew(self, now: float) -> None:
        """Renew the lease, unless the table may have keys that expired during a pause."""
        if self._table is not None and not self._is_behind():
            self._table.renew(now)

    def revoke(self) -> None:
        """End the lease for good."""
        if self._table is not None:
            self._table.revoke()
            self._table = None

    @contextmanager
    def sharing(self, server: GroupServer, cluster: bytes) -> Iterator[None]:
        """Share rows during the block, if possible. The working directory must be the socket's."""
        with ExitStack() as stack:
            try:
                self._start(server, cluster, stack)
            except OSError as error:
                log.info("gets are not served from shared memory: %s", error)
                stack.close()
            yield

    def _start(self, server: GroupServer, cluster: bytes, stack: ExitStack) -> None:
        path = Path(ROWS_SOCKET)
        path.unlink(missing_ok=True)  # The previous node was killed.
        descriptor, memory = create_sealed("shardkv-rows", _table_bytes())
        stack.callback(close_now, descriptor)
        label = table_label(cluster, clock_identity())
        listener = stack.enter_context(socket.socket(unix_family()))
        listener.setblocking(False)
        listener.bind(ROWS_SOCKET)
        stack.callback(path.unlink, missing_ok=True)
        listener.listen()
        task = asyncio.create_task(_hand_out(listener, label, descriptor))
        stack.callback(asyncio.get_running_loop().remove_reader, listener)
        stack.callback(task.cancel)
        self._table = TableWriter(memory, secrets.randbits(32))
        self._is_behind = server.key_expirer.is_behind
        server.rsm.row_observer = RowMirror(server, self._table)
        stack.callback(self.revoke)


def _table_bytes() -> int:
    """Return the size of the table, whose pages take memory only once they are used."""
    if address_space_limit() is not None:
        return TABLE_BYTES_MIN
    share = memory_bytes() // MEMORY_DIVISOR // MIB * MIB
    return max(TABLE_BYTES_MIN, min(share, TABLE_BYTES_MAX))


async def _hand_out(listener: socket.socket, label: bytes, descriptor: int) -> None:
    loop = asyncio.get_running_loop()
    while True:
        try:
            connection, _ = await loop.sock_accept(listener)
            with connection:
                send_descriptor(connection, label, descriptor)
        except ConnectionError:  # The client has given up.
            continue
        except OSError as error:  # Descriptors may have run out. The client asks again.
            log.debug("cannot hand out the shared memory: %s", error)
            await asyncio.sleep(LEASE_SECONDS)
