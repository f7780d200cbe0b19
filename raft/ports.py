"""Ports: the storage, network and state machine interfaces that Raft depends on.

Adapters implement these protocols structurally. The disk adapters are `raft/disk/leveldb.py`
(production), `raft/disk/memory.py` (in-memory stores) and `labrpc/sim/disk.py` (simulation), and
the conformance suite in `tests/conformance/` runs on all of them. A *row* is a key and its value.
Record formats are defined by the callers, not by the adapters.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, Protocol, runtime_checkable

from raft.types import Entry, Index

Write = tuple[bytes, bytes | None]
"""A key and the value to put, or None to delete the key."""


class Reader(Protocol):
    """An ordered map from bytes to bytes."""

    def get(self, key: bytes) -> bytes | None: ...

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows with `lo <= key < hi`, in ascending or descending key order."""
        ...


@runtime_checkable
class SizeEstimator(Protocol):
    """A map that can cheaply estimate the size of a key range."""

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the approximate disk usage of `lo <= key < hi` in bytes, or 0 if unknown.

        Rows may be missing until the next flush, and deleted rows may count until a compaction.
        """
        ...


class DiskSnapshot(Reader, Protocol):
    """A read-only, point-in-time view of a `Disk`.

    The disk may revoke it, for example to free space. Reads then raise `SnapshotRevoked`.
    """

    def close(self) -> None: ...


class LazyRow(Protocol):
    """A value that is encoded lazily, when a reader or the database needs its bytes.

    This saves work for rows that change with every command and are rarely read. The object must be
    immutable and small (about 1 KiB). `encode` may be called more than once and from another
    thread.
    """

    def encode(self) -> bytes: ...


LazyWrite = tuple[bytes, bytes | LazyRow | None]
"""Like `Write`, but the value may be a `LazyRow`."""


Debt = tuple[float, str]
"""How close a disk is to blocking its writers, from 0 to 1, and the name of the cause."""
NO_DEBT: Final[Debt] = (0.0, "")


class DebtGauge(Protocol):
    """The compaction debt of a disk. See `raft/disk/compaction_debt.py`."""

    on_debt: Callable[[], None] | None
    """Called when debt arises, and possibly again while it lasts."""

    @property
    def debt(self) -> Debt: ...


@runtime_checkable
class ReportsDebt(Protocol):
    """A disk that compacts in the background, and can fall behind with that."""

    @property
    def debt_gauge(self) -> DebtGauge: ...


class Disk(Reader, Protocol):
    """A persistent ordered map from bytes to bytes.

    A failed write terminates the process or simulated node. Errors from `write` and `sync` are
    never retried, because the page cache cannot be trusted after a failed fsync (ATC'20).
    """

    @property
    def backpressure(self) -> "asyncio.Future[None] | None":
        """The backpressure signal, normally None.

        It is a future while unwritten data is accumulating in memory. Writers that can wait should
        do so until it resolves.
        """
        ...

    def write(self, batch: Sequence[LazyWrite]) -> None:
        """Apply a batch atomically, in order. It is visible now, but durable only after `flush`."""
        ...

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        """Apply a batch atomically and durably.

        Calls in one event loop iteration share one batch and one fsync, in call order. A batch is
        visible by the time its future resolves, and futures resolve in call order.
        """
        ...

    async def flush(self) -> None:
        """Make all earlier writes durable in tables, because an unsynced WAL is not trusted."""
        ...

    def snapshot(self) -> DiskSnapshot: ...

    async def close(self) -> None: ...


class Slot(Protocol):
    """A small record that is overwritten in place and synced. A crash can tear it, so use two."""

    def read(self) -> bytes:
        """Return the last record written, or b"". The caller must check whether it is torn."""
        ...

    def write(self, record: bytes) -> "asyncio.Future[None]":
        """Replace the record. It is durable when the future resolves."""
        ...


class Outbox(Protocol):
    """A channel to a peer node. It is ordered per connection, and drops instead of blocking."""

    def send(self, frame: bytes) -> bool:
        """Queue a frame. Return False if it was dropped for lack of a connection or queue space."""
        ...


class Rows(Reader, Protocol):
    """A state machine's read/write view while it applies entries. Reads see earlier writes."""

    def put(self, key: bytes, value: bytes) -> None: ...

    def put_lazy(self, key: bytes, row: LazyRow) -> None:
        """Like `put`, with a value that is encoded lazily."""
        ...

    def delete(self, key: bytes) -> None: ...

    def writes(self) -> Collection[LazyWrite]:
        """Return a view of the puts and deletes, which will be stored as one atomic batch."""
        ...


class StateMachine(Protocol):
    """The state machine interface that a replica drives.

    Every method runs synchronously on the event loop and must not raise because of client input. An
    exception stops the replica, because continuing could make it diverge from the others.
    """

    def apply(self, entries: Sequence[Entry], rows: Rows) -> int:
        """Apply committed entries of all kinds in order. Each sees the earlier ones in `rows`.

        Each entry is applied once per process lifetime. Immediately after the call, the writes are
        stored in one batch with the applied index, before the callbacks of any future that it
        resolved.

        Returns:
            The number of entries that were applied, which is at least one. The others are passed
            again in the next call.
        """
        ...

    def reload(self, rows: Reader) -> None:
        """Rebuild the in-memory state from `rows`, at startup and after a snapshot install."""
        ...

    def on_leadership_change(self, is_leader: bool) -> None:
        """Handle this replica gaining or losing leadership."""
        ...

    def on_snapshot_installed(self, index: Index) -> None:
        """Handle a snapshot that advanced the state to `index` without applying the entries."""
        ...

    def on_stop(self) -> None:
        """Handle the replica stopping. No more entries will be applied."""
        ...

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        """Return background writes for about `rows_max` rows, which change no command's result.

        They delete rows that no command will read again, or store rows derived from others.
        """
        ...
