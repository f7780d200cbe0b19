"""The key ranges whose rows were lost with damaged tables, and which keys they leave in doubt.

A lost block may have held a put or a tombstone for any key in its range. What the remaining tables
say about such a key, including that it is absent, is current only if a newer table says it.
"""

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from raft.disk.file_formats.encoding import BadFormat
from raft.disk.file_formats.manifest import TableEntry, table_name
from raft.disk.file_formats.table import TableReader

OPEN_TABLES_MAX: Final = 32
CACHED_BLOCKS: Final = 64


class Gap(NamedTuple):
    """The keys in `[lo, hi)` of one table, which cannot be read."""

    lo: bytes
    hi: bytes
    table: TableEntry


class TableGaps:
    """The gaps of the database in `path`, which must not change. Call `close` after use."""

    def __init__(self, path: Path, tables: Sequence[TableEntry], gaps: Sequence[Gap]) -> None:
        self.gaps: Final = sorted(gaps)
        self._path = path
        self._newer = {gap: _newer_tables(tables, gap) for gap in gaps}
        self._readers: dict[TableEntry, TableReader | None] = {}
        self._files = ExitStack()
        self._keys_of = lru_cache(CACHED_BLOCKS)(_keys_of_block)

    def overlaps(self, lo: bytes, hi: bytes) -> list[tuple[bytes, bytes]]:
        """Return the parts of `[lo, hi)` that are in a gap."""
        parts = [(max(lo, gap.lo), min(hi, gap.hi)) for gap in self.gaps]
        return [(start, end) for start, end in parts if start < end]

    def is_in_doubt(self, key: bytes) -> bool:
        """Return whether the key's newest version may have been lost."""
        return any(
            not any(self._has_version(table, key) for table in self._newer[gap])
            for gap in self.gaps
            if gap.lo <= key < gap.hi
        )

    def close(self) -> None:
        self._readers.clear()
        self._keys_of.cache_clear()
        self._files.close()

    def _has_version(self, table: TableEntry, key: bytes) -> bool:
        if not table.first.key <= key <= table.last.key or not (reader := self._open(table)):
            return False
        number = bisect_left(reader.index, key, key=lambda row: row[0].key)
        return number < len(reader.index) and key in self._keys_of(reader, number)

    def _open(self, table: TableEntry) -> TableReader | None:
        """Return a table's reader, or None if the whole table is a gap."""
        if table not in self._readers:
            if len(self._readers) >= OPEN_TABLES_MAX:
                self.close()
            self._readers[table] = None
            if Gap(table.first.key, table.last.key + b"\0", table) not in self._newer:
                file = self._files.enter_context((self._path / table_name(table.number)).open("rb"))
                self._readers[table] = TableReader(file, table.size)
        return self._readers[table]


def _keys_of_block(reader: TableReader, number: int) -> frozenset[bytes]:
    try:
        return frozenset(version.key for version, _ in reader.block(number))
    except BadFormat:  # The block is a gap of its own.
        return frozenset()


def _newer_tables(tables: Sequence[TableEntry], gap: Gap) -> list[TableEntry]:
    """Return the tables whose rows take precedence over those of a gap."""
    level, number = gap.table.level, gap.table.number
    return [
        table
        for table in tables
        if table.level < level or (table.level == level == 0 and table.number > number)
        if table.first.key < gap.hi and gap.lo <= table.last.key
    ]
