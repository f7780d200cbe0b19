"""A simulated disk that loses unsynced writes in a crash.

A `SimDrive` outlives the processes of its node. A process opens `SimDisk`s (ordered maps) and
`SimSlot`s (small records) on it. `crash()` invalidates those handles and leaves what a power
failure would:

- Batches whose `sync` future has resolved survive, and so does everything written before a `flush`
  that has returned.
- Of the syncs in flight, a prefix survives. Each batch is whole or missing, as with a torn WAL
  record.
- Of the unsynced writes, a prefix chosen by the RNG survives, regardless of later syncs. LevelDB
  writes its tables at any time, and its WAL is never trusted for such rows.
- A slot that was being written has its old content, its new content or a torn mix of both.

`end_process()` is the milder failure, in which the syncs in flight still complete.

A sync takes virtual time, and its rows become visible only when it completes, which is the latest
moment that the `Disk` interface allows. A failed write stops the node: `on_failure` is called, the
drive's handles are invalidated, and their futures never resolve. This is because the page cache
cannot be trusted after a failed fsync (ATC'20).

The classes structurally implement the `Disk`, `DiskSnapshot` and `Slot` interfaces of the Raft
package. They know nothing about the stored data.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import Context, copy_context
from functools import partial
from math import inf
from random import Random
from types import MappingProxyType
from typing import Any, Final, NoReturn

from labrpc.sim.compaction import CompactionBacklog
from labrpc.sim.rows import SortedRows, UnreadableRows, Write

__all__ = ["DiskFailed", "DriveImage", "ProcessEnded", "SimDisk", "SimDrive", "SimSlot", "Write"]

Watcher = Callable[[str, Sequence[Write]], None]
"""A callback that receives a map's name and each batch that becomes durable in it, in order."""

SYNC_SECONDS: Final = 0.0002
FLUSH_SECONDS: Final = 0.001


class DiskFailed(OSError):
    """A write or sync failed, or followed one that did."""

    is_reported = False
    """Whether the failure was reported through `on_failure`, which stopped the process."""


class ProcessEnded(asyncio.CancelledError):
    """The simulated process has died. This unwinds its code past any `except Exception`."""


class _Volume:
    """The contents of one map: the durable rows, and a journal of later batches."""

    def __init__(self, rows: Mapping[bytes, bytes]) -> None:
        self.base = dict(rows)
        self.journal: list[_JournalEntry] = []
        self.corrupted: dict[bytes, None] = {}  # rows with an invalid checksum

    def fold(self) -> None:
        """Merge the durable prefix of the journal into the base."""
        folded = 0
        for item in self.journal:
            if not item.durable:
                break
            _apply(self.base, item.batch)
            folded += 1
        del self.journal[:folded]

    def image(self) -> dict[bytes, bytes]:
        """Return the rows that would survive a worst-case crash now."""
        rows = dict(self.base)
        for item in self.journal:
            if item.durable:
                _apply(rows, item.batch)
        return rows


class _JournalEntry:
    """A journaled batch, both encoded and as it was passed in, with rows that encode lazily."""

    __slots__ = ("batch", "durable", "original")

    def __init__(
        self, batch: Sequence[Write], durable: bool, original: Sequence[tuple[bytes, Any]] = ()
    ) -> None:
        self.batch = batch
        self.durable = durable
        self.original = original

    def assert_unchanged(self) -> None:
        """Assert that no lazily encoded row has changed since it was written.

        The simulated disk encodes such rows immediately, but the production disk does so only at
        this point, and would store a different value.
        """
        for (_, row), (key, encoded) in zip(self.original, self.batch, strict=False):
            assert _to_bytes(row) == encoded, (
                f"a lazily encoded row changed after it was written: {key!r}"
            )


class SimDrive:
    """One node's storage: named maps and slots that persist across crashes.

    Args:
        rng: Decides which in-flight writes survive a crash.
        on_failure: Stops the node after a failed write. By default, the failure is raised from the
            event loop callback, which fails the run.
    """

    def __init__(
        self, rng: Random, *, on_failure: Callable[[DiskFailed], None] | None = None
    ) -> None:
        self.sync_seconds = SYNC_SECONDS
        """The latency of a sync in virtual seconds. Raise it to simulate a slow disk."""
        self.flush_seconds = FLUSH_SECONDS
        self.free_bytes = inf
        """Free space in bytes. A larger write fails, but a later, smaller one may succeed."""
        self.syncs = 0  # completed syncs of batches and slots
        self.lost_writes = 0  # batches lost in crashes
        self.torn_records = 0  # slots that a crash left with parts of two records
        self.on_failure = on_failure
        self._rng = rng
        self._volumes: dict[str, _Volume] = {}
        self._records: dict[str, bytes] = {}
        self._disks: dict[str, SimDisk] = {}
        self._slots: dict[str, SimSlot] = {}
        self._watchers: list[Watcher] = []
        self._fail_next = False
        self._stalled: list[tuple[Callable[[], None], Context]] | None = None
        self.failed_on: tuple[str, Sequence[Write]] = ("", ())
        """The name and batch of the last failed write. Both are empty for a failed flush."""

    # Handles

    def disk(self, name: str) -> "SimDisk":
        """Open the map `name`. The previous process's handle must be closed or crashed."""
        assert name not in self._disks, f"the map {name!r} is already open"
        volume = self._volumes.setdefault(name, _Volume({}))
        # Unflushed rows are lost with the process that wrote them, even without a crash.
        volume.base, volume.journal = volume.image(), []
        opened = self._disks[name] = SimDisk(self, name, volume)
        if volume.corrupted:
            opened.make_unreadable(volume.corrupted)
        return opened

    def slot(self, name: str) -> "SimSlot":
        """Open the record `name`."""
        assert name not in self._slots, f"the slot {name!r} is already open"
        opened = self._slots[name] = SimSlot(self, name)
        return opened

    def watch(self, watcher: Watcher) -> None:
        """Call `watcher` for every batch that becomes durable, including by surviving a crash."""
        self._watchers.append(watcher)

    # Faults

    def crash(self) -> None:
        """Simulate a power failure, which invalidates handles and may lose unsynced data."""
        for name, disk in self._disks.items():
            for batch in disk.invalidate():
                self._volumes[name].journal.append(_JournalEntry(batch, durable=False))
            self._choose_survivors(name)
        for name, slot in self._slots.items():
            record = slot.invalidate()
            if record is not None:
                old = self._records.get(name, b"")
                surviving = self._records[name] = self._tear(old, record)
                if surviving not in (old, record):
                    self.torn_records += 1
        self._disks, self._slots = {}, {}

    def end_process(self) -> None:
        """Stop the process without a power failure, so that the syncs in flight complete.

        Unflushed rows are still lost, because the WAL that holds them is not trusted.
        """
        for name, disk in self._disks.items():
            for batch in disk.invalidate():
                self._volumes[name].journal.append(_JournalEntry(batch, durable=True))
                self.notify_durable(name, batch)
        for name, slot in self._slots.items():
            record = slot.invalidate()
            if record is not None:
                self.store_record(name, record)
        self._disks, self._slots = {}, {}

    def backlog(self, name: str) -> CompactionBacklog:
        """Return the compaction backlog of an open map. Lower its speed to make it grow."""
        return self._disks[name].debt_gauge

    def fail_next(self) -> None:
        """Make the next sync, flush or unsynced write fail."""
        self._fail_next = True

    def fail_next_read(self) -> None:
        """Make the next read of an open map fail."""
        for disk in self._disks.values():
            disk.make_unreadable(None)

    def stall(self) -> None:
        """Block all syncs and flushes until `heal`, like a disk that retries for seconds."""
        if self._stalled is None:
            self._stalled = []

    def heal(self) -> None:
        """Cancel pending injected failures, restore free space and resume stalled operations."""
        self._fail_next, self.free_bytes = False, inf
        for disk in self._disks.values():
            disk.make_readable()
        waiting, self._stalled = self._stalled, None
        for callback, context in waiting or ():
            asyncio.get_running_loop().call_soon(callback, context=context)

    # Silent corruption while the node is down

    def corrupt_row(self, name: str, key: bytes) -> None:
        """Corrupt a row so that its checksum is invalid and reading it fails."""
        self._volumes[name].corrupted[key] = None

    def wipe(self, name: str) -> None:
        """Delete a whole map or record."""
        self._volumes.pop(name, None)
        self._records.pop(name, None)

    def flip_record(self, name: str) -> bool:
        """Flip one bit of a record. Return False if the drive does not have the record yet."""
        if name not in self._records:
            return False
        self._records[name] = self._flip_random_bit(self._records[name])
        return True

    def roll_back(self, name: str, image: "DriveImage") -> None:
        """Roll back one map to an old image, leaving the rest of the drive unchanged."""
        assert name not in self._disks, "crash the node before its disk is changed"
        self._volumes[name] = _Volume(image.volumes.get(name, {}))

    def flip_bit(self, name: str, key: bytes | None = None) -> bytes:
        """Flip one bit in the value of `key`, or of a random row, and return the row's key."""
        volume = self._volumes[name]
        rows = volume.image()
        if key is None:
            key = self._rng.choice(sorted(key for key, value in rows.items() if value))
        batch = [(key, self._flip_random_bit(rows[key]))]
        volume.journal.append(_JournalEntry(batch, durable=True))
        volume.fold()
        if name in self._disks:
            self._disks[name].put_visible(batch)
        return key

    def image(self) -> "DriveImage":
        """Return a copy of all durable data, like a virtual machine snapshot."""
        volumes = {name: volume.image() for name, volume in self._volumes.items()}
        return DriveImage(volumes, dict(self._records))

    def restore(self, image: "DriveImage") -> None:
        """Roll the drive back to an old image. Its process must have stopped."""
        assert not self._disks and not self._slots, "crash the node before its drive is rolled back"
        self._volumes = {name: _Volume(rows) for name, rows in image.volumes.items()}
        self._records = dict(image.records)

    def durable(self, name: str) -> Mapping[bytes, bytes]:
        """Return a copy of the rows that would survive a worst-case crash. This is slow."""
        volume = self._volumes.get(name)
        return MappingProxyType(volume.image() if volume is not None else {})

    # Methods for the handles

    def visible(self, name: str) -> Sequence[tuple[bytes, bytes]]:
        """Return a map's rows as its process sees them, or nothing if the map is not open."""
        opened = self._disks.get(name)
        return opened.rows() if opened is not None else ()

    def visible_bytes(self, name: str) -> int:
        """Return the total size of the keys and values in `visible`."""
        opened = self._disks.get(name)
        return opened.total_bytes if opened is not None else 0

    def admit(self, name: str = "", batch: Sequence[Write] = ()) -> None:
        """Allow a write, or stop the node if a failure is due.

        Raises:
            DiskFailed: The write failed, and the handles are now invalid.
        """
        full = self.free_bytes < inf and not self._try_reserve(batch)
        if not (self._fail_next or full):
            return
        self._fail_next = False
        self.failed_on = name, batch
        error = DiskFailed("no space left on device" if full else "input/output error")
        self.crash()
        if self.on_failure is not None:
            error.is_reported = True
            self.on_failure(error)
        raise error

    def _try_reserve(self, batch: Sequence[Write]) -> bool:
        """Reserve space for a batch, and return whether there was enough."""
        size = sum([len(key) + len(value or b"") for key, value in batch])
        if self.free_bytes <= 0 or size > self.free_bytes:
            return False
        self.free_bytes -= size
        return True

    def fail_read(self, name: str, key: bytes) -> NoReturn:
        """Stop the node because a read failed.

        Raises:
            ProcessEnded: Raised in the reading code, where `except Exception` cannot catch it.
        """
        error = DiskFailed(f"map {name!r}: row {key[:24].hex()} cannot be read")
        self.failed_on = name, ()
        self.crash()
        if self.on_failure is None:
            raise error
        self.on_failure(error)
        raise ProcessEnded(str(error))

    def defer_if_stalled(self, callback: Callable[[], None]) -> bool:
        """Return whether the disk is stalled, and if so, call `callback` when it resumes."""
        if self._stalled is None:
            return False
        self._stalled.append((callback, copy_context()))
        return True

    def notify_durable(self, name: str, batch: Sequence[Write]) -> None:
        for watcher in self._watchers:
            watcher(name, batch)

    def store_record(self, name: str, record: bytes) -> None:
        self._records[name] = record
        self.notify_durable(name, [(b"", record)])

    def record(self, name: str) -> bytes:
        return self._records.get(name, b"")

    def on_disk_closed(self, name: str) -> None:
        self._disks.pop(name, None)

    def _choose_survivors(self, name: str) -> None:
        """Choose the prefix of a map's non-durable batches that survives the crash."""
        volume = self._volumes[name]
        unsynced = [item for item in volume.journal if not item.durable]
        # Half of all crashes are the worst case, in which none of them survives.
        kept = self._rng.randint(0, len(unsynced)) if unsynced and self._rng.random() < 0.5 else 0
        self.lost_writes += len(unsynced) - kept
        for item in unsynced:
            item.assert_unchanged()
        for item in unsynced[:kept]:
            item.durable = True
            self.notify_durable(name, item.batch)
        volume.base, volume.journal = volume.image(), []

    def _flip_random_bit(self, data: bytes) -> bytes:
        damaged = bytearray(data)
        bit = self._rng.randrange(len(damaged) * 8)
        damaged[bit // 8] ^= 1 << bit % 8
        return bytes(damaged)

    def _tear(self, old: bytes, new: bytes) -> bytes:
        draw = self._rng.random()
        if draw < 0.4:
            return old
        if draw < 0.6:
            return new
        cut = self._rng.randint(0, len(new))
        return new[:cut] + old[cut:]


class DriveImage:
    """The durable contents of a drive at one point in time."""

    def __init__(self, volumes: dict[str, dict[bytes, bytes]], records: dict[str, bytes]) -> None:
        self.volumes = volumes
        self.records = records


class SimDisk:
    """One process's handle to a map on its drive. It implements `Disk` and `SizeEstimator`."""

    backpressure: "asyncio.Future[None] | None" = None  # set by the backlog, or by a test

    def __init__(self, drive: SimDrive, name: str, volume: _Volume) -> None:
        self._drive = drive
        self._name = name
        self._volume = volume
        self._rows = SortedRows(dict(volume.base))
        self._queued: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._in_flight: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._busy = False  # a sync is scheduled or in flight
        self._dead = False
        self.debt_gauge = CompactionBacklog(self._set_backpressure)

    def _set_backpressure(self, backpressure: "asyncio.Future[None] | None") -> None:
        self.backpressure = backpressure

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Return the current rows with `lo <= key < hi`, in key order or its reverse."""
        return self._rows.range(lo, hi, reverse=reverse)

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the size of the keys and values with `lo <= key < hi`, even if unreadable."""
        return self._rows.range_size(lo, hi)

    def rows(self) -> Sequence[tuple[bytes, bytes]]:
        """Return all rows in no particular order, including unreadable ones."""
        return self._rows.all()

    def usage_by_prefix(self, prefix_bytes: int) -> Mapping[bytes, Sequence[int]]:
        """Return the row count and total size for each key prefix of length `prefix_bytes`.

        Sizes include the keys, and unreadable rows are counted too.
        """
        return self._rows.usage_by_prefix(prefix_bytes)

    @property
    def total_bytes(self) -> int:
        """The total size of all keys and values."""
        return self._rows.size

    def snapshot(self) -> "SimDiskSnapshot":
        """Return a snapshot of the map's current state."""
        return SimDiskSnapshot(self._rows.snapshot())

    def write(self, batch: Sequence[tuple[bytes, Any]]) -> None:
        """Apply a batch atomically. It is visible now, and durable after a later `flush`.

        Lazy rows are encoded immediately, so that observers see bytes.
        """
        if self._dead:
            return  # a dead process cannot write
        encoded = tuple([(key, _to_bytes(value)) for key, value in batch])
        self._drive.admit(self._name, encoded)
        self._rows.put(encoded)
        self._volume.journal.append(_JournalEntry(encoded, durable=False, original=batch))
        if self.debt_gauge.bytes_per_second < inf:
            self.debt_gauge.add(sum([len(key) + len(value or b"") for key, value in encoded]))

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        """Apply a batch atomically and durably, with group commit.

        Calls made in one event loop iteration, or while a sync is in flight, share the next sync.
        The futures resolve in call order.
        """
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        if self._dead:
            return future
        self._queued.append((tuple(batch), future))
        if not self._busy:
            self._busy = True
            loop.call_soon(self._start_sync)
        return future

    async def flush(self) -> None:
        """Wait until everything written before this call is durable."""
        before = list(self._volume.journal)
        synced = [future for _, future in (*self._in_flight, *self._queued)]
        await asyncio.sleep(self._drive.flush_seconds)
        resumed = asyncio.Event()
        if self._drive.defer_if_stalled(resumed.set):
            await resumed.wait()
        if synced:
            await asyncio.shield(synced[-1])
        if self._dead:
            await asyncio.get_running_loop().create_future()  # the process is dead, so never return
        self._drive.admit()
        for item in before:
            if not item.durable:
                item.assert_unchanged()
                item.durable = True
                self._drive.notify_durable(self._name, item.batch)
        self._volume.fold()

    async def close(self) -> None:
        """Wait for the syncs in flight and close. Unflushed rows are lost, as in a crash."""
        synced = [future for _, future in (*self._in_flight, *self._queued)]
        if synced and not self._dead:
            await asyncio.shield(synced[-1])
        if not self._dead:
            self._dead = True
            self._drive.on_disk_closed(self._name)

    # Methods for the drive

    def invalidate(self) -> list[Sequence[Write]]:
        """Invalidate the handle, and return the batches whose sync was in flight, in order."""
        self._dead = True
        in_flight = [batch for batch, _ in self._in_flight]
        self._in_flight, self._queued = [], []
        return in_flight

    def put_visible(self, batch: Sequence[Write]) -> None:
        self._rows.put(batch)

    def make_unreadable(self, corrupted: dict[bytes, None] | None) -> None:
        """Make reads of these rows, or of any row if `corrupted` is None, stop the node."""
        self._rows = UnreadableRows(
            self._rows, corrupted, partial(self._drive.fail_read, self._name)
        )

    def make_readable(self) -> None:
        """Cancel an injected failure of all reads. Corrupt rows remain unreadable."""
        if isinstance(self._rows, UnreadableRows) and self._rows.fails_all_reads:
            self._rows = self._rows.readable()
            if self._volume.corrupted:
                self.make_unreadable(self._volume.corrupted)

    # One sync at a time

    def _start_sync(self) -> None:
        if self._dead:
            return
        self._in_flight, self._queued = self._queued, []
        loop = asyncio.get_running_loop()
        loop.call_later(self._drive.sync_seconds, self._finish_sync)

    def _finish_sync(self) -> None:
        if self._dead or self._drive.defer_if_stalled(self._finish_sync):
            return
        try:
            rows = [row for batch, _ in self._in_flight for row in batch]
            self._drive.admit(self._name, rows)
        except DiskFailed:
            if self._drive.on_failure is not None:
                return
            raise
        done, self._in_flight = self._in_flight, []
        self._drive.syncs += 1
        for batch, _ in done:
            self._rows.put(batch)
            self._volume.journal.append(_JournalEntry(batch, durable=True))
            self._drive.notify_durable(self._name, batch)
        self._volume.fold()
        for _, future in done:
            if not future.done():  # its waiter may have been canceled
                future.set_result(None)
        if self._queued:
            self._start_sync()
        else:
            self._busy = False


class SimDiskSnapshot:
    """A point-in-time view of a map. It implements `DiskSnapshot`."""

    def __init__(self, rows: SortedRows) -> None:
        self._rows: SortedRows | None = rows

    def get(self, key: bytes) -> bytes | None:
        return self._open.get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._open.range(lo, hi, reverse=reverse)

    def close(self) -> None:
        self._rows = None

    @property
    def _open(self) -> SortedRows:
        assert self._rows is not None, "the snapshot is closed"
        return self._rows


class SimSlot:
    """A `Slot`: a small record that is overwritten in place and may be torn by a crash."""

    def __init__(self, drive: SimDrive, name: str) -> None:
        self._drive = drive
        self._name = name
        self._waiting: list[tuple[bytes, asyncio.Future[None]]] = []
        self._dead = False

    def read(self) -> bytes:
        return self._drive.record(self._name)

    def write(self, record: bytes) -> "asyncio.Future[None]":
        """Replace the record. Writes to one slot are executed sequentially."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        if not self._dead:
            self._waiting.append((record, future))
            if len(self._waiting) == 1:
                loop.call_later(self._drive.sync_seconds, self._finish_write)
        return future

    def invalidate(self) -> bytes | None:
        """Invalidate the handle, and return the record that was being written, if any."""
        self._dead = True
        waiting, self._waiting = self._waiting, []
        return waiting[0][0] if waiting else None

    def _finish_write(self) -> None:
        if self._dead or self._drive.defer_if_stalled(self._finish_write):
            return
        record, future = self._waiting[0]
        try:
            self._drive.admit(self._name, [(b"", record)])
        except DiskFailed:
            if self._drive.on_failure is not None:
                return
            raise
        self._waiting.pop(0)
        self._drive.syncs += 1
        self._drive.store_record(self._name, record)
        if not future.done():
            future.set_result(None)
        if self._waiting:
            asyncio.get_running_loop().call_later(self._drive.sync_seconds, self._finish_write)


def _to_bytes(value: Any) -> bytes | None:
    """Return a row's bytes, encoding it if it is a lazily encoded row."""
    return value if value is None or type(value) is bytes else value.encode()


def _apply(rows: dict[bytes, bytes], batch: Sequence[Write]) -> None:
    for key, value in batch:
        if value is None:
            rows.pop(key, None)
        else:
            rows[key] = value
