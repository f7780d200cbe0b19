"""Keep a row table equal to a group's applied state (invariant 1 of `row_table.py`).

The mirror looks only at the rows that a batch writes, and never at its commands. Every state that a
get depends on is stored in a row, and a kind of row that is not listed here empties the table. A
new command or kind of row can therefore cost misses, but cannot cause a stale read. Rows enter the
table only from `StoreMachine.get`, so the table follows whatever that decides about locks.
"""

from functools import partial
from typing import Final

from raft.ports import Reader, Rows
from shardkv.common.types import Row
from shardkv.embedded.shared.row_table import TableWriter
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.rows import DATA, DATA_KEY_BYTES, GENERATIONS

_UNRELATED_KINDS: Final = frozenset(
    {
        *(b"b", b"t", b"u"),  # sessions
        *(b"i", b"j", b"k"),  # idempotency records
        *(b"e", b"l", b"x"),  # TTLs; a key expires only when a batch deletes its data row
        *(b"g", b"h", b"w"),  # the history for hinted writes
        *(b"o", b"v"),  # commit records and the highest versions
    }
)
"""The kinds of a shard's rows (`statemachine/rows.py`) on which no get depends."""


class RowMirror:
    """The `RowObserver` that fills and updates a table."""

    def __init__(self, server: GroupServer, table: TableWriter) -> None:
        self._server = server
        self._table = table

    def on_read(self, key: bytes, row: Row) -> None:
        self._table.add(key, row)

    def on_batch(self, rows: Rows) -> None:
        keys = []
        for row_key, _ in rows.writes():
            is_in_shard = row_key.startswith(GENERATIONS[0])
            kind = row_key[DATA_KEY_BYTES - len(DATA) : DATA_KEY_BYTES] if is_in_shard else None
            if kind == DATA:
                keys.append(row_key[DATA_KEY_BYTES:])
            elif kind not in _UNRELATED_KINDS:  # For example, a transaction has locked keys.
                self._table.clear()
                return
        self._table.replace(keys, partial(self._read, rows))

    def on_reset(self) -> None:
        self._table.clear()

    def _read(self, rows: Reader, key: bytes) -> Row | None:
        found = self._server.machine.get(rows, self._server.routing(key), key)
        return found if isinstance(found, Row) else None
