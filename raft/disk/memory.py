"""In-memory implementations of the `Disk` and `Slot` ports, for stores that need no durability.

Rows are kept in sorted leaves of bounded size. A snapshot or a range scan shares the current leaves
in constant time, and a later write copies only the list of leaves and the leaves that it changes.
"""

import asyncio
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from raft.disk.range_heads import Columns, take_rows
from raft.disk.worker import resolve_future
from raft.errors import Unavailable
from raft.ports import LazyWrite, Write

LEAF_ROWS_MAX: Final = 256


class MemoryDisk:
    """An ordered map in memory. Writes are complete when the call returns."""

    backpressure: "asyncio.Future[None] | None" = None

    def __init__(self) -> None:
        # Invariant: a view or leaf is modified in place only if it is from the current generation.
        # Sharing the view starts a new generation, so no reader sees a later write.
        self._generation = 0
        self._view = MemoryView([b""], [_Leaf([], {}, 0)])
        self._is_shared = False
        self._write_steps = 0  # rises before and after each write, so it is odd during one

    def get(self, key: bytes) -> bytes | None:
        return self._view.get(key)

    def get_from_any_thread(self, key: bytes) -> bytes | None:
        """Like `get`, but raise `Unavailable` if a write, which may move other rows, overlapped."""
        return self._between_writes(lambda: self._view.get(key))

    def small_rows_from_any_thread(
        self, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool
    ) -> Columns:
        """Like `get_from_any_thread`, for `small_rows` in `range_heads.py`."""
        return self._between_writes(
            lambda: take_rows(self._view.range(lo, hi, reverse=reverse), rows_max, skip)
        )

    def _between_writes[T](self, read: Callable[[], T]) -> T:
        steps = self._write_steps
        with suppress(LookupError):  # a leaf or a row was being added or removed
            result = read()
            if steps % 2 == 0 and steps == self._write_steps:
                return result
        raise Unavailable("a write is in progress")

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows with `lo <= key < hi`, as they are at the time of the call."""
        return self.snapshot().range(lo, hi, reverse=reverse)

    def snapshot(self) -> "MemoryView":
        self._is_shared = True
        return MemoryView(self._view.bounds, self._view.leaves)

    def write(self, batch: Sequence[LazyWrite]) -> None:
        if self._is_shared:
            self._view = MemoryView(self._view.bounds.copy(), self._view.leaves.copy())
            self._generation += 1
            self._is_shared = False
        self._write_steps += 1
        for key, value in batch:
            if value is None:
                self._delete(key)
            else:
                self._put(key, value if isinstance(value, bytes) else value.encode())
        self._write_steps += 1

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        self.write(batch)
        return _done_soon()

    async def flush(self) -> None:
        """Return immediately, because nothing is buffered."""

    async def close(self) -> None:
        """Do nothing. The rows are freed with this object."""

    def _put(self, key: bytes, value: bytes) -> None:
        at = self._view.index_of(key)
        leaf = self._writable_leaf(at)
        if key not in leaf.rows:
            insort(leaf.keys, key)
        leaf.rows[key] = value
        if len(leaf.keys) > LEAF_ROWS_MAX:
            upper = leaf.keys[LEAF_ROWS_MAX // 2 :]
            del leaf.keys[LEAF_ROWS_MAX // 2 :]
            moved = {each: leaf.rows.pop(each) for each in upper}
            self._view.bounds.insert(at + 1, upper[0])
            self._view.leaves.insert(at + 1, _Leaf(upper, moved, self._generation))

    def _delete(self, key: bytes) -> None:
        at = self._view.index_of(key)
        if key not in self._view.leaves[at].rows:
            return
        leaf = self._writable_leaf(at)
        del leaf.rows[key], leaf.keys[bisect_left(leaf.keys, key)]
        if not leaf.keys and at > 0:
            del self._view.bounds[at], self._view.leaves[at]

    def _writable_leaf(self, at: int) -> "_Leaf":
        leaf = self._view.leaves[at]
        if leaf.generation != self._generation:
            leaf = _Leaf(leaf.keys.copy(), leaf.rows.copy(), self._generation)
            self._view.leaves[at] = leaf
        return leaf


class MemoryView:
    """The rows of a `MemoryDisk` at one moment. Implements the `DiskSnapshot` port.

    Leaf `i` holds the keys from `bounds[i]` up to the next bound. The first bound is empty.
    """

    def __init__(self, bounds: list[bytes], leaves: "list[_Leaf]") -> None:
        self.bounds = bounds
        self.leaves = leaves

    def index_of(self, key: bytes) -> int:
        """Return the position of the leaf that holds `key`, or would hold it."""
        return bisect_right(self.bounds, key) - 1

    def get(self, key: bytes) -> bytes | None:
        return self.leaves[self.index_of(key)].rows.get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        positions = range(self.index_of(lo), self.index_of(hi) + 1)
        return _scan(self.leaves, positions[::-1] if reverse else positions, lo, hi, reverse)

    def close(self) -> None:
        """Release the rows, so that overwritten ones can be freed."""
        self.bounds, self.leaves = [], []


class MemorySlot:
    """A small record in memory."""

    def __init__(self) -> None:
        self._record = b""

    def read(self) -> bytes:
        return self._record

    def write(self, record: bytes) -> "asyncio.Future[None]":
        self._record = record
        return _done_soon()


class _Leaf:
    __slots__ = ("generation", "keys", "rows")

    def __init__(self, keys: list[bytes], rows: dict[bytes, bytes], generation: int) -> None:
        self.keys = keys
        self.rows = rows
        self.generation = generation


def _scan(
    leaves: list[_Leaf], positions: range, lo: bytes, hi: bytes, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    for at in positions:
        leaf = leaves[at]
        keys = leaf.keys[bisect_left(leaf.keys, lo) : bisect_left(leaf.keys, hi)]
        for key in reversed(keys) if reverse else keys:
            yield key, leaf.rows[key]


def _done_soon() -> "asyncio.Future[None]":
    """Return a future that resolves in the next loop iteration, so that other tasks get to run."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()
    loop.call_soon(resolve_future, future, None)
    return future
