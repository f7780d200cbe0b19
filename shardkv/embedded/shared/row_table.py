"""The table of rows from which a shared store's clients serve gets.

The node is the only writer. Readers take no lock and write nothing, so none can delay or disturb
another. This module is pure: the memory and the time are passed in.

    header    the time at which the lease was last renewed, the salt, the number of buckets
    index     buckets of four slots. A slot has a key's tag (its hash) and its record's offset
    records   a ring of immutable records: checksum, size, slot, version, key size, key, value

The ring evicts its oldest records. A hot key therefore costs one miss each time the ring goes
round, however much other data is read or written. The ring starts out short, and grows only
while most records are of new keys, so a small store that is updated often occupies little memory.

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

TABLE_BYTES_MIN: Final = 36 * MIB
TABLE_BYTES_MAX: Final = 216 * MIB
RING_BYTES_MIN: Final = 32 * MIB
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
_TAGS: Final = Struct(f"{_SLOTS}I")
_EVICTION_STEPS: Final = 1024
"""The ring is evicted in this many steps, each of which needs one memory barrier."""
_FRAME: Final = Struct("=II")  # the checksum of the body, and the size of the whole record
_BODY_AT: Final = _FRAME.size
_FIELDS: Final = Struct("=IQH")  # the start of the body: slot, version, key size
_KEY_AT: Final = _FIELDS.size
_NO_TABLE: Final = _HEADER.pack(-inf, 0, 0)
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.

type Memory = mmap | bytearray
type KeyRow = tuple[bytes, bytes, int]
"""A key, its value and its version. The version of an absent key is 0."""


def table_label(cluster: bytes, clock: bytes) -> bytes:
    """Return what a node and a client must have in common to share a table."""
    return f"{__version__} {_FORMAT} {cluster.hex()} {clock.hex()}".encode()


class TableWriter:
    """The node's side of a table, for one thread. The table starts out empty and without a lease.

    Args:
        memory: Zeroed memory, whose size is a multiple of 8.
        salt: 32 random bits.

    Attributes:
        capacity: The size to which the ring can grow, in bytes.
        losses: How often the table was cleared, or the ring has started to evict another round.
    """

    def __init__(self, memory: Memory, salt: int) -> None:
        self._memory = memory
        self._words = memoryview(memory).cast("I")  # An aligned word is stored in one step.
        self._times = memoryview(memory).cast("d")
        # With an even number, the CRCs of similar keys would crowd into some of the buckets.
        self._buckets = len(memory) // _BYTES_PER_BUCKET | 1
        self._ring_at = _INDEX_AT + self._buckets * _BUCKET_BYTES
        self.capacity = len(memory) - self._ring_at
        self.losses = 0
        self._record_bytes_max = min(RECORD_BYTES_MAX, self.capacity)
        self._ring_end = self._ring_at + min(RING_BYTES_MIN, self.capacity)
        self._free = self._free_end = self._ring_at  # The space between these two is zeroed.
        self._added = self._replaced = 0  # the records of this round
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
        self.losses += 1
        self._order_stores()

    def replace(self, keys: Iterable[bytes], rows: Iterable[KeyRow]) -> None:
        """Remove the keys that a batch has written, and then add those that a get may return."""
        memory, buckets = self._memory, self._buckets
        for key in keys:
            tag = crc32(key) or 1
            bucket = _INDEX_AT + tag % buckets * _BUCKET_BYTES
            if tag in (tags := _TAGS.unpack_from(memory, bucket)):
                self._free_slot(bucket // _WORD_BYTES + tags.index(tag))
                self._replaced += 1
        self._order_stores()
        self.add(rows)

    def add(self, rows: Iterable[KeyRow]) -> None:
        """Add current rows, except those that are too large. Only one slot ever has a given tag."""
        memory, words, buckets = self._memory, self._words, self._buckets
        salt = words[_SALT_WORD]
        for key, value, version in rows:
            size = _BODY_AT + _KEY_AT + len(key) + len(value)
            if size > self._record_bytes_max:
                continue
            if self._free + size > self._free_end:
                self._make_space(size)
            tag = crc32(key) or 1
            bucket = _INDEX_AT + tag % buckets * _BUCKET_BYTES
            slot, tags = bucket // _WORD_BYTES, _TAGS.unpack_from(memory, bucket)
            if tag in tags:
                slot += tags.index(tag)
                self._replaced += 1
            elif 0 in tags:
                slot += tags.index(0)
            else:
                slot = min(range(slot, slot + _SLOTS), key=self._distance_to_eviction)
            at = self._free
            self._free = end = at + size
            self._added += 1
            body = _FIELDS.pack(slot, version, len(key)) + key + value
            memory[at:end] = _FRAME.pack(crc32(body, salt), size) + body
            # These stores need no barrier. A reader that sees the offset before the whole record
            # finds zeros there, and so a wrong checksum. An early tag is harmless, because keys are
            # compared.
            words[slot + _SLOTS] = at
            words[slot] = tag

    def _distance_to_eviction(self, slot: int) -> int:
        return (self._words[slot + _SLOTS] - self._free) % len(self._memory)

    def _free_slot(self, slot: int) -> None:
        self._words[slot + _SLOTS] = 0
        self._words[slot] = 0

    def _make_space(self, size: int) -> None:
        """Make at least `size` bytes free, by growing the ring or evicting its oldest records."""
        if self._free + size > self._ring_end and 2 * self._replaced < self._added:
            self._ring_end = min(len(self._memory), self._ring_end + RING_BYTES_MIN)
        if self._free + size > self._ring_end:
            self._evict_below(self._ring_end)
            self._previous_end = self._free
            self._oldest = self._free = self._ring_at
            self._added = self._replaced = 0
            self.losses += 1
        self._free_end = min(self._free + size + self.capacity // _EVICTION_STEPS, self._ring_end)
        self._evict_below(self._free_end)

    def _evict_below(self, end: int) -> None:
        begin = self._oldest
        while (at := self._oldest) < end and at < self._previous_end:
            self._oldest += _FRAME.unpack_from(self._memory, at)[1]
            slot = _FIELDS.unpack_from(self._memory, at + _BODY_AT)[0]
            if self._words[slot + _SLOTS] == at:
                self._free_slot(slot)
        # An intact older record of a key must be gone before an offset points to its place again.
        # The reader needs no barrier, because the address of its copy depends on the offset, and
        # Arm orders such loads.
        self._memory[begin:at] = bytes(at - begin)
        self._order_stores()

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
