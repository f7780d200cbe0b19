"""Storage for a log store on which a test decides when each write completes or fails.

`SimDrive` completes writes in groups after a delay, and stops the node when one fails. These
classes instead expose every state between two writes, and report a failure to the writer.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from raft.disk.log_store import LogStore
from raft.disk.promise import Promise, find_promise
from raft.disk.records import entry_key, index_of
from raft.ports import Write
from raft.types import GroupId
from tests.support.memory_rows import MemoryRows
from tests.support.storage import G1, IDENTITY


async def settle() -> None:
    """Run every callback that is ready. This needs virtual time."""
    await asyncio.sleep(1e-6)


class WriteQueue:
    """Completes writes in order: immediately, or one at a time while it is paused."""

    def __init__(self) -> None:
        self.started = 0
        self.in_flight: deque[tuple[Callable[[], None], asyncio.Future[None]]] = deque()
        self._is_paused = False

    def pause(self) -> None:
        self._is_paused = True

    def submit(self, apply: Callable[[], None]) -> "asyncio.Future[None]":
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.started += 1
        self.in_flight.append((apply, future))
        if not self._is_paused:
            self._complete()
        return future

    async def complete_next(self) -> None:
        self._complete()
        await settle()

    async def fail_next(self, error: Exception) -> None:
        _, future = self.in_flight.popleft()
        future.set_exception(error)
        await settle()

    def _complete(self) -> None:
        apply, future = self.in_flight.popleft()
        apply()
        future.set_result(None)


class SteppedDisk:
    """The part of `raft.ports.Disk` that a log store uses. Only durable rows are visible."""

    def __init__(self, writes: WriteQueue) -> None:
        self.rows = MemoryRows()
        self.gets = 0
        self.last_batch: Sequence[Write] = ()
        self._writes = writes

    def get(self, key: bytes) -> bytes | None:
        self.gets += 1
        return self.rows.get(key)

    def range(self, lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self.rows.range(lo, hi)

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        self.last_batch = tuple(batch)
        return self._writes.submit(partial(self.rows.write, self.last_batch))


class SteppedSlot:
    def __init__(self, writes: WriteQueue) -> None:
        self.content = b""
        self._writes = writes

    def read(self) -> bytes:
        return self.content

    def write(self, record: bytes) -> "asyncio.Future[None]":
        return self._writes.submit(partial(setattr, self, "content", record))


class SteppedStorage:
    """A node's log database and promise file. `one_group` accepts it in place of a `Storage`."""

    def __init__(self, first_slot: bytes = b"", second_slot: bytes = b"") -> None:
        self.log_writes, self.promise_writes = WriteQueue(), WriteQueue()
        self.disk = SteppedDisk(self.log_writes)
        self.slots = SteppedSlot(self.promise_writes), SteppedSlot(self.promise_writes)
        self.slots[0].content, self.slots[1].content = first_slot, second_slot

    async def create(self) -> LogStore:
        return await LogStore.create(self.disk, self.slots, IDENTITY)

    async def open(self) -> LogStore:
        return await LogStore.open(self.disk, self.slots)

    async def restart(self, store: LogStore) -> LogStore:
        """Close the store, open it again and load its logs, as a node does."""
        await store.close()
        store = await self.open()
        for replica in store.replicas():
            list(store.load(replica.gid).entries)
        return store

    def after_crash(self) -> "SteppedStorage":
        """Return a copy that holds only the completed writes."""
        copy = SteppedStorage(*(slot.content for slot in self.slots))
        copy.disk.rows = MemoryRows(self.disk.rows.map)
        return copy

    def promise(self) -> Promise | None:
        return find_promise(self.slots).promise

    def stored_indexes(self, gid: GroupId = G1) -> list[int]:
        """Return the index of each entry row of a group, including garbage."""
        rows = self.disk.range(entry_key(gid, 0), entry_key(GroupId(gid + 1), 0))
        return [index_of(key) for key, _ in rows]
