"""Key expiry: TTL entries, the expiry index and the shard's clock.

These rows are stored under the shard's prefix, so they migrate with the shard and are included in
its snapshots and backups:

===============================  ===================================================================
key below the copy's prefix      value
===============================  ===================================================================
`e`                              format, u64 last recorded shard time in ms, u64 wall clock at that
                                 moment in ms (embedded stores only; otherwise 0)
`l` key                          the key's *TTL entry*: format, u64 version, u64 ttl, u64 due, u64
                                 check_at; times are in ms of the shard's clock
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
   log. `server/key_expiry.py` explains why that time never runs ahead.
3. *No key is missed.* Every TTL entry has exactly one index row, at time `check_at <= due`. A
   renewal or a longer TTL leaves the index row in place, and the `ExpireKeys` that reaches it moves
   it to the new deadline. A shorter TTL moves it earlier immediately. Renewing a key every few
   seconds therefore costs one small row write each time.

`_index_lo` and `next_check` only avoid stepping over the tombstones of deleted index rows, which
takes 50 ms per 200,000 rows. Both are lower bounds: a rejected transaction may leave them too low,
but never too high.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple

from raft.mypyc_attributes import mypyc_attr
from raft.ports import Reader, Rows
from shardkv.group.statemachine.rows import RowDamaged, after_prefix, row_version
from shardkv.limits import GARBAGE_BYTES_MAX, INTEGER_MAX
from shardkv.protocol.locks import CLAIM

CLOCK_KEY: Final = b"e"
_TTL_PREFIX: Final = b"l"
_INDEX_PREFIX: Final = b"x"
_FORMAT: Final = 1
_FORMAT_BYTE: Final = bytes([_FORMAT])
_CLOCK_ROW: Final = Struct(">BQQ")
_TTL_ROW: Final = Struct(">BQQQQ")
_INDEX_TIME: Final = Struct(">Q")
LOCKED_RETRY_MS: Final = 1000
"""Delay before a key that is due but locked by a transaction is checked again."""
NEVER: Final = INTEGER_MAX
CLAIMS_MAX: Final = 4096


class TtlEntry(NamedTuple):
    """The TTL of one version of a key. All times are in milliseconds of the shard's clock."""

    version: int
    ttl: int
    due: int
    check_at: int


@mypyc_attr(allow_interpreted_subclasses=True)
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
        self.time = self.wall = 0
        self.next_check, self._index_lo = NEVER, self._prefix + _INDEX_PREFIX
        self.claims.clear()
        if row is None:
            return
        if len(row) != _CLOCK_ROW.size or row[0] != _FORMAT:
            raise RowDamaged(self._prefix + CLOCK_KEY, row)
        _, self.time, self.wall = _CLOCK_ROW.unpack(row)
        self._find_next_check(rows)

    def advance_clock(self, rows: Rows, time: int, wall: int = 0) -> None:
        """Advance the shard's clock to the leader's proposed time. It never goes back."""
        if time > self.time or not self.has_clock:
            self.has_clock = True
            self.time = max(time, self.time)
            self.wall = wall
            rows.put(self._prefix + CLOCK_KEY, _CLOCK_ROW.pack(_FORMAT, self.time, wall))

    # Operations on one key

    def set_ttl(
        self, rows: Rows, key: bytes, version: int, ttl: int, due: int | None = None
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
        self._write_entry(rows, key, TtlEntry(version, ttl, due, check_at))

    def keep_ttl(self, rows: Rows, key: bytes, before: int, version: int) -> None:
        """Carry a key's deadline over from version `before` to the newly written `version`.

        The key gets no TTL if it had none or was absent.
        """
        entry = self._read_entry(rows, key)
        if entry is not None and entry.version == before:
            self._write_entry(rows, key, entry._replace(version=version))

    def renew(self, rows: Rows, key: bytes, version: int) -> bool:
        """Restart a key's TTL from now, without changing its version.

        Args:
            version: The expected version, or 0 for any version. With 0, a key without a TTL is left
                unchanged.

        Returns:
            False if the key is absent or was overwritten.
        """
        if not version:
            return self.change_ttl(rows, key, 0, None)
        entry = self._read_entry(rows, key)
        if entry is None or entry.version != version or self.key_version(rows, key) != version:
            return False
        self._write_entry(rows, key, entry._replace(due=self.time + entry.ttl))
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
            if len(row) != _TTL_ROW.size or row[0] != _FORMAT:
                raise RowDamaged(row_key, row)
            _, version, _, due, _ = _TTL_ROW.unpack(row)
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
        is_locked: Callable[[bytes], bool],
        delete: Callable[[bytes, int], None],
    ) -> int:
        """Delete keys that are due at the last recorded time, and return how many were deleted.

        Args:
            limit: The maximum number of index rows to process, earliest first. The limit on bytes
                read may stop the scan sooner.
            keys: Keys to check first, regardless of their position in the index.
            is_locked: Returns whether a transaction has locked a key, which postpones its expiry.
            delete: Deletes the data row of a key with the given version.
        """
        expired = 0
        for key in keys:
            entry = self._read_entry(rows, key)
            if entry is not None and entry.due <= self.time:
                expired += self._expire_key(rows, key, entry, is_locked, delete)[0]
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
        for check_at, key in due:
            if size >= GARBAGE_BYTES_MAX:
                self.next_check, self._index_lo = check_at, self._index_key(check_at, key)
                break
            entry = self._read_entry(rows, key)
            if entry is None or entry.check_at != check_at:  # harmless; invariant K3 excludes it
                rows.delete(self._index_key(check_at, key))
                continue
            deleted, read = self._expire_key(rows, key, entry, is_locked, delete)
            if deleted:
                expired += 1
            size += read
        return expired

    def _expire_key(
        self,
        rows: Rows,
        key: bytes,
        entry: TtlEntry,
        is_locked: Callable[[bytes], bool],
        delete: Callable[[bytes, int], None],
    ) -> tuple[bool, int]:
        """Expire or reschedule one key. Return whether it was deleted, and the bytes read."""
        row = rows.get(self._data_prefix + key)
        expired, recheck_at = False, 0
        if row is not None and row_version(self._data_prefix + key, row) == entry.version:
            if entry.due > self.time:
                recheck_at = entry.due
            elif is_locked(key):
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
        rows.put(self._ttl_prefix + key, _TTL_ROW.pack(_FORMAT, *entry))

    def _read_entry(self, rows: Reader, key: bytes) -> TtlEntry | None:
        row = rows.get(self._ttl_prefix + key)
        if row is None:
            return None
        if len(row) != _TTL_ROW.size or row[0] != _FORMAT:
            raise RowDamaged(self._ttl_prefix + key, row)
        return TtlEntry(*_TTL_ROW.unpack(row)[1:])

    def key_version(self, rows: Reader, key: bytes) -> int:
        """Return the key's current version, or 0 if it is absent."""
        row = rows.get(self._data_prefix + key)
        return 0 if row is None else row_version(self._data_prefix + key, row)
