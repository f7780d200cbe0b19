"""Key expiry: TTL entries, the expiry index and the shard's clock.

These rows are stored under the shard's prefix, so they migrate with the shard and are included in
its snapshots and backups:

===============================  ===================================================================
key below the copy's prefix      value
===============================  ===================================================================
`e`                              format, u64 last recorded shard time in ms, u64 wall clock at that
                                 moment in ms or 0; in format 2, also u64 downtime in ms
`l` key                          the key's *TTL entry*: format, u64 version, u64 ttl, u64 due, u64
                                 check_at; times are in ms of the shard's clock. Format 2 marks a
                                 lease, whose `due` is stored without the shard's downtime
`x` u64 check_at, key            the *expiry index*: format; check this key at time `check_at`
===============================  ===================================================================

Plain puts and deletes never touch these rows, so TTLs add nothing to their cost. This is safe
because a TTL entry applies only to the version that it names, and every write or delete changes or
removes the key's version.

Every key with a TTL eventually expires, and none expires early:

1. *Expiry is deterministic.* A key expires only through an `ExpireKeys` command in the log,
   identically on every replica. Reads never consult a clock.
2. *No key expires early.* `ExpireKeys` reads both the TTL entry and the data row. It deletes the
   key only if the entry names the row's version and is due according to the time recorded in the
   log. `server/shard_clocks.py` explains why that time never runs ahead.
3. *No key is missed.* Every TTL entry has exactly one index row, at time `check_at <= due`. A
   renewal or a longer TTL leaves the index row in place, and the `ExpireKeys` that reaches it moves
   it to the new deadline. A shorter TTL moves it earlier immediately. Renewing a key every few
   seconds therefore costs one small row write each time.

The *downtime* is the part of the shard's time that no node has measured, and that was added by
comparing wall clocks. A *lease* is a lock's claim, or a key that its client keeps renewing. Its
deadline moves with the downtime, so the safety of a lock never depends on a wall clock.

`_index_lo` and `next_check` only avoid stepping over the tombstones of deleted index rows, which
takes 50 ms per 200,000 rows. Both are lower bounds: a rejected transaction may leave them too low,
but never too high.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple

from raft.ports import Reader, Rows
from shardkv.common.limits import GARBAGE_BYTES_MAX, INTEGER_MAX
from shardkv.group.statemachine.old_rules import LEASE_LEVEL
from shardkv.group.statemachine.rows import RowDamaged, after_prefix, row_version
from shardkv.protocol.locks import CLAIM, lock_name

CLOCK_KEY: Final = b"e"
_TTL_PREFIX: Final = b"l"
_INDEX_PREFIX: Final = b"x"
_FORMAT: Final = 1
_FORMAT_BYTE: Final = bytes([_FORMAT])
_DOWNTIME_FORMAT: Final = 2
_CLOCK_ROW: Final = Struct(">BQQ")
_DOWNTIME_CLOCK_ROW: Final = Struct(">BQQQ")
_TTL_ROW: Final = Struct(">BQQQQ")
_INDEX_TIME: Final = Struct(">Q")
_new: Final = tuple.__new__  # half the cost of a NamedTuple's constructor
LOCKED_RETRY_MS: Final = 1000
"""Delay before a key that is due but locked or in its grace period is checked again."""
NEVER: Final = INTEGER_MAX
CLAIMS_MAX: Final = 4096


class TtlEntry(NamedTuple):
    """The TTL of one version of a key. All times are in milliseconds of the shard's clock."""

    version: int
    ttl: int
    due: int
    check_at: int
    is_lease: bool = False


def is_claim(key: bytes, level: int) -> bool:
    """Return whether a key is a lease from its first write on, at this feature level."""
    return CLAIM in key and level >= LEASE_LEVEL and lock_name(key) is not None


class TtlTable:
    """The TTL entries and the clock of one shard copy.

    Args:
        prefix: The row prefix of the shard copy.
        data_prefix: The prefix of its data rows.
    """

    __slots__ = (
        "_data_prefix",
        "_index_hi",
        "_index_lo",
        "_prefix",
        "_ttl_prefix",
        "claims",
        "downtime",
        "has_clock",
        "is_loaded",
        "next_check",
        "time",
        "wall",
    )

    def __init__(self, prefix: bytes, data_prefix: bytes) -> None:
        self._prefix = prefix
        self._data_prefix = data_prefix
        self._ttl_prefix = prefix + _TTL_PREFIX
        self._index_lo = prefix + _INDEX_PREFIX
        self._index_hi = after_prefix(self._index_lo)
        self.is_loaded = False
        """Whether the cached fields match the rows. True while the shard is served."""
        self.has_clock = False
        """Whether the log has ever recorded this shard's time. Until then, no key has a TTL."""
        self.time = 0
        """The shard's time as last recorded in the log, in milliseconds."""
        self.wall = 0
        self.downtime = 0
        self.next_check = NEVER
        """A lower bound on the time at which the next key must be checked."""
        self.claims: OrderedDict[bytes, None] = OrderedDict()
        """Lock claims that were recently written or renewed, most recent last.

        Some may no longer exist. They are only shown to operators and never affect the result of a
        command.
        """

    def load(self, rows: Reader) -> None:
        """Load the cached fields from the rows when the group starts serving the shard."""
        self.is_loaded = True
        row = rows.get(self._prefix + CLOCK_KEY)
        self.has_clock = row is not None
        self.time = self.wall = self.downtime = 0
        self.next_check, self._index_lo = NEVER, self._prefix + _INDEX_PREFIX
        self.claims.clear()
        if row is None:
            return
        if len(row) == _CLOCK_ROW.size and row[0] == _FORMAT:
            _, self.time, self.wall = _CLOCK_ROW.unpack(row)
        elif len(row) == _DOWNTIME_CLOCK_ROW.size and row[0] == _DOWNTIME_FORMAT:
            _, self.time, self.wall, self.downtime = _DOWNTIME_CLOCK_ROW.unpack(row)
        else:
            raise RowDamaged(self._prefix + CLOCK_KEY, row)
        self._find_next_check(rows)

    def advance_clock(self, rows: Rows, time: int, wall: int = 0, downtime: int = 0) -> None:
        """Advance the shard's clock to the leader's proposed time. It never goes back."""
        if (time, wall) > (self.time, self.wall) or not self.has_clock:
            self.has_clock = True
            self.time = max(time, self.time)
            self.wall = wall
            if downtime or self.downtime:
                self.downtime = max(downtime, self.downtime)
                row = _DOWNTIME_CLOCK_ROW.pack(_DOWNTIME_FORMAT, self.time, wall, self.downtime)
            else:
                row = _CLOCK_ROW.pack(_FORMAT, self.time, wall)
            rows.put(self._prefix + CLOCK_KEY, row)

    # Operations on one key

    def set_ttl(
        self,
        rows: Rows,
        key: bytes,
        version: int,
        ttl: int,
        due: int | None = None,
        *,
        is_lease: bool = False,
    ) -> None:
        """Set a TTL of `ttl` ms on a key that was just written at `version`.

        Args:
            due: The deadline, if the TTL started before the write. Defaults to `ttl` ms from now.
        """
        due = self.time + ttl if due is None else due
        old = self._read_entry(rows, key)
        if old is not None and old.check_at <= due:
            check_at = old.check_at
        else:
            if old is not None:
                rows.delete(self._index_key(old.check_at, key))
            check_at = due
            self._add_to_index(rows, check_at, key)
        self._write_entry(rows, key, _new(TtlEntry, (version, ttl, due, check_at, is_lease)))

    def keep_ttl(self, rows: Rows, key: bytes, before: int, version: int) -> None:
        """Carry a key's deadline over from version `before` to the newly written `version`.

        The key gets no TTL if it had none or was absent.
        """
        entry = self._read_entry(rows, key)
        if entry is not None and entry.version == before:
            self._write_entry(rows, key, entry._replace(version=version))

    def renew(self, rows: Rows, key: bytes, version: int, *, is_lease: bool = False) -> bool:
        """Restart a key's TTL from now, without changing its version.

        Args:
            version: The expected version, or 0 for any version. With 0, a key without a TTL is left
                unchanged.
            is_lease: Whether the key becomes a lease.

        Returns:
            False if the key is absent or was overwritten.
        """
        if not version:
            return self.change_ttl(rows, key, 0, None)
        entry = self._read_entry(rows, key)
        if entry is None or entry.version != version or self.key_version(rows, key) != version:
            return False
        due, is_lease = self.time + entry.ttl, is_lease or entry.is_lease
        self._write_entry(rows, key, entry._replace(due=due, is_lease=is_lease))
        return True

    def change_ttl(self, rows: Rows, key: bytes, version: int, ttl: int | None) -> bool:
        """Change a key's TTL without changing its version.

        If the TTL entry names `version`, the data row is not read, because it may be large. Should
        the key have just been overwritten or deleted, this command is equivalent to one ordered
        before that write, because a TTL entry applies only to the version that it names.

        Args:
            version: The expected version, or 0 for any version.
            ttl: The new TTL in milliseconds from now. 0 removes the TTL, and None restarts the
                existing one, if there is one.

        Returns:
            False if the key is absent or was overwritten.
        """
        entry = self._read_entry(rows, key)
        if entry is None or entry.version != version:
            found = self.key_version(rows, key)
            if not found or version not in (0, found):
                return False
            version = found
        if ttl is None:
            if entry is not None and entry.version == version:
                self._write_entry(rows, key, entry._replace(due=self.time + entry.ttl))
        elif ttl:
            self.set_ttl(rows, key, version, ttl)
        elif entry is not None:
            rows.delete(self._index_key(entry.check_at, key))
            rows.delete(self._ttl_prefix + key)
        return True

    def lookup(self, rows: Reader, key: bytes, version: int) -> TtlEntry | None:
        """Return the TTL entry for this version of a key, or None if it has no TTL."""
        entry = self._read_entry(rows, key)
        return None if entry is None or entry.version != version else entry

    def scan(self, rows: Reader, prefix: bytes) -> Iterator[tuple[bytes, int, int]]:
        """Yield the key, version and remaining ms of each TTL entry with this prefix, in order."""
        lo, start = self._ttl_prefix + prefix, len(self._ttl_prefix)
        for row_key, row in rows.range(lo, after_prefix(lo)):
            version, _, due, _, _ = self._parse_entry(row_key, row)
            yield row_key[start:], version, due - self.time if due > self.time else 0

    # Expiry

    def due_keys(self, rows: Reader, time: int, limit: int) -> list[bytes]:
        """Return the first keys that `expire` would examine at `time`."""
        keys: list[bytes] = []
        for index_key, _ in rows.range(self._index_lo, self._index_hi):
            check_at, key = self._parse_index_key(index_key)
            if check_at > time or len(keys) == limit:
                break
            keys.append(key)
        return keys

    def expire(
        self,
        rows: Rows,
        limit: int,
        keys: Sequence[bytes],
        must_wait: Callable[[bytes, TtlEntry], bool],
        delete: Callable[[bytes, int], None],
    ) -> int:
        """Delete keys that are due at the last recorded time, and return how many were deleted.

        Args:
            limit: The maximum number of index rows to process, earliest first. The limit on bytes
                read may stop the scan sooner.
            keys: Keys to check first, regardless of their position in the index.
            must_wait: Returns whether the expiry of a key that is due must be postponed.
            delete: Deletes the data row of a key with the given version.
        """
        expired = 0
        for key in keys:
            entry = self._read_entry(rows, key)
            if entry is not None and entry.due <= self.time:
                expired += self._expire_key(rows, key, entry, must_wait, delete)[0]
        if self.next_check > self.time or not limit:
            return expired
        due: list[tuple[int, bytes]] = []
        self.next_check, begin = NEVER, self._index_lo
        self._index_lo = self._index_hi
        for index_key, _ in rows.range(begin, self._index_hi):
            check_at, key = self._parse_index_key(index_key)
            if check_at > self.time or len(due) == limit:
                self.next_check, self._index_lo = check_at, index_key
                break
            due.append((check_at, key))
        size = 0
        # Reading these rows together keeps the seeks within the same blocks.
        entries = [self._read_entry(rows, key) for _, key in due]
        for (check_at, key), entry in zip(due, entries, strict=True):
            if size >= GARBAGE_BYTES_MAX:
                self.next_check, self._index_lo = check_at, self._index_key(check_at, key)
                break
            if entry is None or entry.check_at != check_at:  # harmless; invariant K3 excludes it
                rows.delete(self._index_key(check_at, key))
                continue
            deleted, read = self._expire_key(rows, key, entry, must_wait, delete)
            if deleted:
                expired += 1
            size += read
        return expired

    def _expire_key(
        self,
        rows: Rows,
        key: bytes,
        entry: TtlEntry,
        must_wait: Callable[[bytes, TtlEntry], bool],
        delete: Callable[[bytes, int], None],
    ) -> tuple[bool, int]:
        """Expire or reschedule one key. Return whether it was deleted, and the bytes read."""
        row = rows.get(self._data_prefix + key)
        expired, recheck_at = False, 0
        if row is not None and row_version(self._data_prefix + key, row) == entry.version:
            if entry.due > self.time:
                recheck_at = entry.due
            elif must_wait(key, entry):
                recheck_at = self.time + LOCKED_RETRY_MS
            else:
                delete(key, entry.version)
                expired = True
        rows.delete(self._index_key(entry.check_at, key))
        if recheck_at:
            self._add_to_index(rows, recheck_at, key)
            self._write_entry(rows, key, entry._replace(check_at=recheck_at))
        else:
            rows.delete(self._ttl_prefix + key)
            self.claims.pop(key, None)  # saves a lookup when the locks are listed
        return expired, 0 if row is None else len(row)

    # Row access

    def _find_next_check(self, rows: Reader) -> None:
        index_key = next(iter(rows.range(self._index_lo, self._index_hi)), None)
        if index_key is None:
            self.next_check, self._index_lo = NEVER, self._index_hi
        else:
            self.next_check, self._index_lo = self._parse_index_key(index_key[0])[0], index_key[0]

    def _add_to_index(self, rows: Rows, check_at: int, key: bytes) -> None:
        index_key = self._index_key(check_at, key)
        rows.put(index_key, _FORMAT_BYTE)
        self.next_check = min(self.next_check, check_at)
        self._index_lo = min(self._index_lo, index_key)

    def _index_key(self, check_at: int, key: bytes) -> bytes:
        return self._prefix + _INDEX_PREFIX + _INDEX_TIME.pack(check_at) + key

    def _parse_index_key(self, index_key: bytes) -> tuple[int, bytes]:
        at = len(self._prefix) + len(_INDEX_PREFIX)
        if len(index_key) <= at + _INDEX_TIME.size:
            raise RowDamaged(index_key, b"")
        return _INDEX_TIME.unpack_from(index_key, at)[0], index_key[at + _INDEX_TIME.size :]

    def _write_entry(self, rows: Rows, key: bytes, entry: TtlEntry) -> None:
        if CLAIM in key:
            self.claims[key] = None
            self.claims.move_to_end(key)
            if len(self.claims) > CLAIMS_MAX:
                self.claims.popitem(last=False)
        version, ttl, due, check_at, is_lease = entry
        if is_lease:
            row = _TTL_ROW.pack(_DOWNTIME_FORMAT, version, ttl, due - self.downtime, check_at)
        else:
            row = _TTL_ROW.pack(_FORMAT, version, ttl, due, check_at)
        rows.put(self._ttl_prefix + key, row)

    def _read_entry(self, rows: Reader, key: bytes) -> TtlEntry | None:
        row = rows.get(self._ttl_prefix + key)
        return None if row is None else self._parse_entry(self._ttl_prefix + key, row)

    def _parse_entry(self, row_key: bytes, row: bytes) -> TtlEntry:
        if len(row) != _TTL_ROW.size or row[0] not in (_FORMAT, _DOWNTIME_FORMAT):
            raise RowDamaged(row_key, row)
        kind, version, ttl, due, check_at = _TTL_ROW.unpack(row)
        is_lease = kind == _DOWNTIME_FORMAT
        due += self.downtime if is_lease else 0
        entry: TtlEntry = _new(TtlEntry, (version, ttl, due, check_at, is_lease))
        return entry

    def key_version(self, rows: Reader, key: bytes) -> int:
        """Return the key's current version, or 0 if it is absent."""
        row = rows.get(self._data_prefix + key)
        return 0 if row is None else row_version(self._data_prefix + key, row)
