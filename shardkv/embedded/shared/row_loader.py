"""Fill a row table in the background with the rows that were stored before it existed.

Misses drive the loading, so a program that reads only a few keys causes none. Each miss pays for a
few pages. A pass over the store is repeated only if the table has lost rows since, and never for a
store that does not fit, because its cold rows would evict the hot ones.
"""

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from raft.disk.range_heads import heads
from raft.errors import RaftError
from shardkv.common.limits import KIB
from shardkv.common.types import Row
from shardkv.embedded.shared.row_table import RECORD_BYTES_MAX, KeyRow, TableWriter
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.rows import (
    DATA_KEY_BYTES,
    ROW_OVERHEAD_BYTES,
    RowDamaged,
    row_versions,
)
from shardkv.protocol.files import HIDDEN

log = logging.getLogger("shardkv.shared")

FREE_MISSES: Final = 8
"""The number of misses that precede a pass."""
PAGES_PER_MISS: Final = 8
PAGE_ROWS: Final = 512
PAGE_BYTES: Final = 512 * KIB
BUSY_PAUSE_SECONDS: Final = 0.001
"""The pause between two pages while the node has requests, each of which takes several turns."""
WRITE_PAUSE_SECONDS: Final = 0.02
"""The same while it has writes. Unlike gets, they gain nothing from the pages that delay them."""
_RECORD_OVERHEAD_BYTES: Final = 16


def key_rows(stored: list[tuple[bytes, bytes]]) -> Iterable[KeyRow]:
    """Decode pairs of a client's key and its data row. Raise `RowDamaged` if one is malformed."""
    keys, rows = zip(*stored, strict=True) if stored else ((), ())
    values = [row[ROW_OVERHEAD_BYTES:] for row in rows]
    return zip(keys, values, row_versions(keys, rows), strict=True)


class RowLoader:
    """Copies pages of a group's applied rows into a table, on the event loop."""

    def __init__(self, server: GroupServer, table: TableWriter) -> None:
        self._server = server
        self._table = table
        self._timer: asyncio.TimerHandle | None = None
        self._operations = self._applied = 0
        self._start_pass()
        if not any(held.highest for held in server.machine.shards):
            self._shard = server.machine.nshards  # Writes will add every row of a new store.

    def _start_pass(self) -> None:
        self._losses = self._table.losses
        self._pages = -FREE_MISSES * PAGES_PER_MISS  # those that have been paid for
        self._bytes_left = self._table.capacity
        self._shard = 0
        self._cursor = b""

    @property
    def _has_ended(self) -> bool:
        return self._shard == self._server.machine.nshards or self._bytes_left <= 0

    def on_miss(self, row: Row) -> None:
        """Count a get that has reached the node, if loading could have prevented that."""
        if row.value is None or len(row.value) >= RECORD_BYTES_MAX:
            return
        if self._has_ended and self._bytes_left > 0 and self._losses != self._table.losses:
            self._start_pass()
        self._pages += PAGES_PER_MISS
        if self._timer is None:
            self._schedule()

    def pause(self) -> None:
        """Load nothing until the next miss."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        if self._pages > 0 and not self._has_ended:
            server, delay = self._server, 0.0
            if server.replica.applied != self._applied or server.rsm.pending:
                delay = WRITE_PAUSE_SECONDS
            elif server.operation_count != self._operations:
                delay = BUSY_PAUSE_SECONDS
            self._operations, self._applied = server.operation_count, server.replica.applied
            self._timer = asyncio.get_running_loop().call_later(delay, self._step)

    def _step(self) -> None:
        self._timer = None
        if not self._server.is_durable():  # Reading a damaged row would close the store.
            return
        try:
            self._load_page()
        except (RaftError, RowDamaged) as error:
            log.warning("no more rows are loaded into shared memory: %s", error)
            self._bytes_left = 0
        self._pages -= 1
        self._schedule()

    def _load_page(self) -> None:
        held = self._server.machine.shards[self._shard]
        span = held.data_prefix + self._cursor, held.data_prefix + HIDDEN
        reader = self._server.replica.store.reader
        (page,) = heads(reader, [span], PAGE_ROWS, PAGE_BYTES, DATA_KEY_BYTES)
        if held.can_fast_read:
            self._table.add(key_rows(page.rows))
        self._bytes_left -= page.size + sum([len(key) for key, _ in page.rows])
        self._bytes_left -= _RECORD_OVERHEAD_BYTES * len(page.rows)
        if page.is_complete:
            self._shard, self._cursor = self._shard + 1, b""
        else:
            self._cursor = page.rows[-1][0] + b"\0"
