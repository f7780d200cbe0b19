"""Keep a row table equal to a group's applied state (invariant 1 of `row_table.py`).

The mirror looks only at the rows that a batch writes, and never at its commands. Every state that a
get depends on is stored in a row, and a kind of row that is not listed here empties the table. A
new command or kind of row can therefore cost misses, but cannot cause a stale read.

A row enters the table when a get finds it, when it is written, and when `RowLoader` reads it. In
the last two cases, its shard must have no locked key, so that a get would return the row as it is.
"""

from typing import Final

from raft.ports import Rows
from shardkv.common.types import Row
from shardkv.embedded.shared.row_loader import RowLoader, key_rows
from shardkv.embedded.shared.row_table import TableWriter
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.rows import DATA, DATA_KEY_BYTES, GENERATIONS
from shardkv.protocol.files import INDEX_ROWS

_UNRELATED_KINDS: Final = frozenset(
    {
        *(b"b", b"n", b"t", b"u"),  # sessions
        *(b"i", b"j", b"k"),  # idempotency records
        *(b"e", b"l", b"x"),  # TTLs; a key expires only when a batch deletes its data row
        *(b"g", b"h", b"w"),  # the history for hinted writes
        *(b"f", b"o", b"v"),  # commit records and the highest versions
    }
)
"""The kinds of a shard's rows (`statemachine/rows.py`) on which no get depends."""


class RowMirror:
    """The `RowObserver` that fills and updates a table."""

    def __init__(self, server: GroupServer, table: TableWriter) -> None:
        self._server = server
        self._table = table
        self._loader = RowLoader(server, table)
        self._readable: set[bytes] | None = None
        """The data prefixes of the shards without locks. Only unfamiliar rows can change them."""

    def on_read(self, key: bytes, row: Row) -> None:
        if not key.startswith(INDEX_ROWS):  # Writes need not look for these in the table.
            self._table.add([(key, row.value or b"", row.version)])
            self._loader.on_miss(row)

    def on_batch(self, rows: Rows) -> None:
        if self._readable is None:
            shards = self._server.machine.shards
            self._readable = {held.data_prefix for held in shards if held.can_fast_read}
        keys, stored = [], []
        for row_key, row in rows.writes():
            prefix = row_key[:DATA_KEY_BYTES]
            if prefix in self._readable:
                if not (key := row_key[DATA_KEY_BYTES:]).startswith(INDEX_ROWS):
                    keys.append(key)
                    if type(row) is bytes:
                        stored.append((key, row))
                continue
            kind = (
                prefix[DATA_KEY_BYTES - len(DATA) :] if prefix.startswith(GENERATIONS[0]) else b""
            )
            if kind == DATA:
                keys.append(row_key[DATA_KEY_BYTES:])
            elif kind not in _UNRELATED_KINDS:  # For example, a transaction has locked keys.
                self._clear()
                return
        self._table.replace(keys, key_rows(stored))

    def on_reset(self) -> None:
        self._loader.pause()
        self._clear()

    def _clear(self) -> None:
        self._readable = None
        self._table.clear()
