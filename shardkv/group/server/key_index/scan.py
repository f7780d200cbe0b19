"""Reads the keys of a range from all served shards, in order and in short steps.

Invariant: a shard's buffer holds exactly its current keys from the scan's `start` up to the shard's
cursor. Writes between the steps are applied to the buffers, so no snapshot or iterator stays open.
"""

from bisect import bisect_left
from collections.abc import Collection
from typing import Final

from raft.disk.stored_rows import stored_rows
from raft.ports import Reader
from shardkv.common.limits import KIB
from shardkv.group.server.key_index.budget import KeyIndexBudget
from shardkv.group.server.key_index.pages import update_sorted
from shardkv.group.statemachine.rows import DATA_KEY_BYTES

READ_ROWS_MAX: Final = 512
READ_VALUE_BYTES_MAX: Final = 256 * KIB
ROUND_KEY_BYTES_MAX: Final = 512 * KIB
"""The limit on the keys from one read of every shard. Each read returns at least one key."""


class KeyScan:
    """A scan of the client keys with `start <= key < end`.

    Args:
        prefixes: The row key prefix of each shard's data.
    """

    def __init__(
        self,
        reader: Reader,
        prefixes: Collection[bytes],
        start: bytes,
        end: bytes,
        budget: KeyIndexBudget,
    ) -> None:
        self.start = start
        self.end = end
        self._reader = reader
        self._budget = budget
        self._cursors = dict.fromkeys(prefixes, start)
        self._buffers: dict[bytes, list[bytes]] = {prefix: [] for prefix in prefixes}
        shards = len(prefixes) or 1
        self._rows_max = min(budget.limits.scan_keys // (2 * shards) + 1, READ_ROWS_MAX)
        self._key_bytes_max = ROUND_KEY_BYTES_MAX // shards
        self._refill_at = dict.fromkeys(prefixes, 0)  # half the length of each shard's last read

    def update(self, prefix: bytes, key: bytes, exists: bool) -> None:
        """Record a put or a delete in the shard with this prefix."""
        if self.start <= key < self._cursors[prefix]:
            update_sorted(self._buffers[prefix], key, exists)

    async def skip_to_last_keys(self) -> None:
        """Advance a new scan, so that about one read of each shard remains."""
        for prefix in self._buffers:
            await self._budget.pace()
            keys, is_complete = self._read(prefix, self.start, reverse=True)
            if not is_complete:
                self.start = keys[-1]
        self._cursors = dict.fromkeys(self._buffers, self.start)

    async def next_keys(self) -> list[bytes]:
        """Advance `start`, and return the keys that it passed, as they are now."""
        for prefix, buffer in self._buffers.items():
            cursor = self._cursors[prefix]
            if cursor < self.end and len(buffer) <= self._refill_at[prefix]:
                await self._budget.pace()
                keys, is_complete = self._read(prefix, cursor, reverse=False)
                buffer.extend(keys)
                self._cursors[prefix] = self.end if is_complete else keys[-1] + b"\0"
                self._refill_at[prefix] = len(keys) // 2
        await self._budget.pace()
        self.start = min(self._cursors.values(), default=self.end)
        passed: list[bytes] = []
        for buffer in self._buffers.values():
            count = bisect_left(buffer, self.start)
            passed += buffer[:count]
            del buffer[:count]
        return sorted(passed)

    def _read(self, prefix: bytes, start: bytes, *, reverse: bool) -> tuple[list[bytes], bool]:
        """Return a shard's first keys between `start` and the end, and whether that is all."""
        keys: list[bytes] = []
        key_bytes = value_bytes = 0
        rows = stored_rows(self._reader, prefix + start, prefix + self.end, reverse=reverse)
        for row_key, value in rows:
            keys.append(row_key[DATA_KEY_BYTES:])
            key_bytes += len(row_key)
            value_bytes += len(value)
            if (
                len(keys) >= self._rows_max
                or key_bytes >= self._key_bytes_max
                or value_bytes >= READ_VALUE_BYTES_MAX
            ):
                return keys, False
        return keys, True
