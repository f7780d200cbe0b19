"""The table of recently read rows, from which a shared store's clients serve gets.

The node is the only writer. Readers take no lock and write nothing, so none can delay or disturb
another. This module is pure: the memory and the time are passed in.

    header    the time at which the lease was last renewed, the salt, the number of buckets
    index     buckets of four slots. A slot has a key's tag (its hash) and its record's offset
    records   a ring of immutable records: checksum, size, slot, version, key size, key, value

The ring evicts its oldest records. A hot key therefore costs one miss each time the ring goes
round, however much other data is read.

A get that finds a row is linearizable because of these invariants:

1. **A record is written, and is reachable, only while it is what a get at the node would return.**
   `replace` removes all keys of a batch before it adds any, so no reader sees half of a batch.
   `row_mirror.py` calls it before any reply or change event reveals the batch.
2. **A reader returns only a record that is intact and has its key.** It copies the record, and then
   verifies the copy. If it was paused meanwhile, the record is either the one that was reachable
   during its call, or one that was written during its call. The checksums have a random salt, so a
   stored value cannot imitate a record.
3. **A table is used only during its lease.** The table of a dead node stays correct until another
   process writes to the store, and that process first waits for the lease to end. All processes
   read the machine's monotonic clock, which cannot be set. It counts a suspend, after which the
   table may have keys that have expired.
"""

from collections.abc import Callable, Iterable
from math import inf
from mmap import mmap
from struct import Struct
from threading import Lock
from typing import Final
from zlib import crc32

from shardkv.common.limits import KIB, MIB
from shardkv.common.types import ABSENT, Row
from shardkv.common.version import __version__
from shardkv.datadir.shared_files import LEASE_SECONDS

TABLE_BYTES: Final = 36 * MIB
RECORD_BYTES_MAX: Final = 64 * KIB
"""The size limit of a record, so that a few large values cannot evict everything else."""

_FORMAT: Final = 1
_SLOTS: Final = 4
_BYTES_PER_BUCKET: Final = 288
"""The index takes a ninth of the table, and has a slot for every 64 bytes of records."""
_HEADER: Final = Struct("dII")
_SALT_WORD: Final = 2
_INDEX_AT: Final = 64
_BUCKET: Final = Struct(f"{2 * _SLOTS}I")  # the tags, then the offsets; both are 0 in a free slot
_BUCKET_BYTES: Final = _BUCKET.size
_WORD_BYTES: Final = 4
_FRAME: Final = Struct("=II")  # the checksum of the body, and the size of the whole record
_BODY_AT: Final = _FRAME.size
_FIELDS: Final = Struct("=IQH")  # the start of the body: slot, version, key size
_KEY_AT: Final = _FIELDS.size
_NO_TABLE: Final = _HEADER.pack(-inf, 0, 0)
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.

type Memory = mmap | bytearray


def table_label(cluster: bytes, clock: bytes) -> bytes:
    """Return what a node and a client must have in common to share a table."""
    return f"{__version__} {_FORMAT} {cluster.hex()} {clock.hex()}".encode()


class TableWriter:
    """The node's side of a table, for one thread. The table starts out empty and without a lease.

    Args:
        memory: Zeroed memory, whose size is a multiple of 8.
        salt: 32 random bits.
    """

    def __init__(self, memory: Memory, salt: int) -> None:
        self._memory = memory
        self._words = memoryview(memory).cast("I")  # An aligned word is stored in one step.
        self._times = memoryview(memory).cast("d")
        self._buckets = len(memory) // _BYTES_PER_BUCKET
        self._ring_at = _INDEX_AT + self._buckets * _BUCKET_BYTES
        self._record_bytes_max = min(RECORD_BYTES_MAX, len(memory) - self._ring_at)
        self._free = self._ring_at
        # The records that remain from the ring's previous round.
        self._oldest = self._previous_end = self._ring_at
        self._barrier = Lock()
        _HEADER.pack_into(memory, 0, -inf, salt, self._buckets)

    def renew(self, now: float) -> None:
        """Let readers use the table for `LEASE_SECONDS` from a time when the node had the store."""
        self._times[0] = now

    def revoke(self) -> None:
        self._times[0] = -inf

    def clear(self) -> None:
        """Invalidate every record in one step, by making its checksum wrong."""
        self._words[_SALT_WORD] = (self._words[_SALT_WORD] + 1) % 2**32
        self._order_stores()

    def replace(self, keys: Iterable[bytes], read: Callable[[bytes], Row | None]) -> None:
        """Update those of a batch's keys that are in the table.

        Args:
            read: Returns a key's row after the batch, or None if a get must go to the node.
        """
        removed = [key for key in keys if self._remove(key)]
        self._order_stores()
        for key in removed:
            if (row := read(key)) is not None:
                self.add(key, row)

    def add(self, key: bytes, row: Row) -> None:
        """Add a key's current row, unless it is too large."""
        value = row.value or b""
        size = _BODY_AT + _KEY_AT + len(key) + len(value)
        if size > self._record_bytes_max:
            return
        at = self._allocate(size)
        tag = crc32(key) or 1
        slot = self._choose_slot(tag)
        body = _FIELDS.pack(slot, row.version, len(key)) + key + value
        checksum = crc32(body, self._words[_SALT_WORD])
        self._memory[at : at + size] = _FRAME.pack(checksum, size) + body
        # Until the record is visible, this place may hold an intact older record of the same key
        # from the ring's previous round, which a reader would return. So the record must be visible
        # before its offset. The reader needs no barrier, because the address of its copy depends
        # on the offset, and Arm orders such loads. The tag needs none, because keys are compared.
        self._order_stores()
        self._words[slot + _SLOTS] = at
        self._words[slot] = tag

    def _remove(self, key: bytes) -> bool:
        """Free the one slot that has the key's tag. Return whether there was one."""
        tag = crc32(key) or 1
        first, tags = self._bucket(tag)
        if tag not in tags:
            return False
        self._free_slot(first + tags.index(tag))
        return True

    def _bucket(self, tag: int) -> tuple[int, list[int]]:
        """Return the first slot of a tag's bucket, as an index into the words, and its tags."""
        first = (_INDEX_AT + tag % self._buckets * _BUCKET_BYTES) // _WORD_BYTES
        return first, self._words[first : first + _SLOTS].tolist()

    def _choose_slot(self, tag: int) -> int:
        """Return the slot that has this tag, or else a free one, or else the bucket's oldest."""
        first, tags = self._bucket(tag)
        if tag in tags:
            return first + tags.index(tag)
        if 0 in tags:
            return first + tags.index(0)
        return min(range(first, first + _SLOTS), key=self._distance_to_eviction)

    def _distance_to_eviction(self, slot: int) -> int:
        return (self._words[slot + _SLOTS] - self._free) % len(self._memory)

    def _free_slot(self, slot: int) -> None:
        self._words[slot + _SLOTS] = 0
        self._words[slot] = 0

    def _allocate(self, size: int) -> int:
        """Return the offset for a new record, after evicting the records that are there."""
        if self._free + size > len(self._memory):
            self._evict_below(len(self._memory))
            self._previous_end = self._free
            self._oldest = self._free = self._ring_at
        at = self._free
        self._free += size
        self._evict_below(self._free)
        return at

    def _evict_below(self, end: int) -> None:
        while (at := self._oldest) < end and at < self._previous_end:
            self._oldest += _FRAME.unpack_from(self._memory, at)[1]
            slot = _FIELDS.unpack_from(self._memory, at + _BODY_AT)[0]
            if self._words[slot + _SLOTS] == at:
                self._free_slot(slot)

    def _order_stores(self) -> None:
        """Make earlier stores visible before later ones, which ARM does not do by itself.

        Releasing a lock and acquiring it again is the only memory barrier that Python offers.
        Earlier stores cannot pass the release, later ones cannot pass the acquisition, and Arm
        keeps those two in order.
        """
        for _ in range(2):
            self._barrier.acquire()
            self._barrier.release()


class TableReader:
    """A client's side of a table. Any thread or signal handler may call it at any time.

    Args:
        clock: Returns the time on the clock that the node passes to `TableWriter.renew`.
        on_lapse: Called by each get that finds no table with a current lease.
    """

    def __init__(self, clock: Callable[[], float], on_lapse: Callable[[], None]) -> None:
        self._clock = clock
        self._on_lapse = on_lapse
        self._memory: Memory | bytes = _NO_TABLE

    def use(self, memory: Memory) -> None:
        """Switch to a running node's table, unless its lease shows that our clocks disagree."""
        renewed_at = _HEADER.unpack_from(memory)[0]
        if renewed_at <= self._clock() < renewed_at + LEASE_SECONDS:
            self._memory = memory

    def drop(self) -> None:
        """Let go of the table. A mapping is released once no other thread is reading it."""
        self._memory = _NO_TABLE

    def get(self, key: bytes) -> Row | None:
        """Return the key's current row, or None if the caller must ask the node."""
        memory = self._memory
        renewed_at, salt, buckets = _HEADER.unpack_from(memory)
        if not renewed_at <= self._clock() < renewed_at + LEASE_SECONDS:
            self._on_lapse()
            return None
        tag = crc32(key) or 1
        bucket = _BUCKET.unpack_from(memory, _INDEX_AT + tag % buckets * _BUCKET_BYTES)
        if tag not in bucket:
            return None
        slot = bucket.index(tag)
        if slot >= _SLOTS or not (at := bucket[slot + _SLOTS]):
            return None
        checksum, size = _FRAME.unpack_from(memory, at)
        body = memory[at + _BODY_AT : at + size]
        if crc32(body, salt) != checksum or len(body) < _KEY_AT:
            return None
        _, version, key_size = _FIELDS.unpack_from(body)
        value_at = _KEY_AT + key_size
        if body[_KEY_AT:value_at] != key:
            return None
        return _new(Row, (body[value_at:], version)) if version else ABSENT
