"""Checks that a shard's entries and reverse rows match its records, in one pass over its rows.

Each index has a *balance*. Every row that a record should have adds its hash, and every stored row
of the index subtracts its hash. The balance ends at zero if both sets are equal, in whatever order
the rows arrive, and otherwise with probability 2^-128. Memory does not depend on the shard's size.

An index that is still `building` lacks entries, and one that is being dropped is not in the
catalog. Neither is checked.
"""

from hashlib import blake2b
from typing import Final

from raft.ports import Reader
from shardkv.group.statemachine.indexes import PARSED_ROW_BYTES_MAX, ShardIndexes
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, ROW_OVERHEAD_BYTES
from shardkv.protocol.indexes import ENTRY, REVERSE, Index, head_of


class IndexAudit:
    """The check of one complete shard copy.

    Raises:
        RowDamaged: A catalog is malformed.
    """

    def __init__(self, rows: Reader, data_prefix: bytes) -> None:
        self._base: Final = data_prefix
        self._indexes: Final = ShardIndexes(data_prefix)
        self._indexes.load(rows)
        self._balances: Final = dict.fromkeys(sorted(self._indexes.listable), 0)

    @property
    def has_indexes(self) -> bool:
        return bool(self._balances)

    def add(self, row_key: bytes, row: bytes) -> int:
        """Account for any row of the shard, and return the number of entries that it concerns."""
        if not row_key.startswith(self._base):
            return 0
        key, balances = row_key[DATA_KEY_BYTES:], self._balances
        if key.startswith((ENTRY, REVERSE)):
            head = head_of(key)
            if head is None or head not in balances:
                return 0
            balances[head] -= row_hash(key, row)
            return 1
        indexes = [index for index in self._indexes.covering(key) if index.head in balances]
        entries = self._indexes.entries(indexes, key, row[ROW_OVERHEAD_BYTES:]) if indexes else []
        header = row[:ROW_OVERHEAD_BYTES]
        for index, own in zip(indexes, entries, strict=False):
            balances[index.head] += sum([row_hash(entry, header + key) for entry in own])
            if len(row) > PARSED_ROW_BYTES_MAX:
                reverse = index.reverse_key(key, self._indexes.tag)
                balances[index.head] += row_hash(reverse, header + index.reverse_value(own))
        return sum(map(len, entries)) or len(indexes)

    def damaged(self) -> list[Index]:
        """Return the indexes that do not match their records, once all rows have been added."""
        return [self._indexes.by_head[head] for head, balance in self._balances.items() if balance]


def row_hash(key: bytes, row: bytes) -> int:
    return int.from_bytes(blake2b(len(key).to_bytes(4) + key + row, digest_size=16).digest())
