"""Client sessions, which deduplicate retried commands for exactly-once semantics.

The design follows RIFL (SOSP'15) and remains safe when sessions expire. A logged command opens a
session and assigns it the next value of a counter, which is stored and migrated with the sessions.
Session numbers are therefore never reused, and never chosen by a client.

Within a session, the client numbers its commands consecutively (`seq`). Each command also carries
the lowest sequence number that the client is still waiting for (`floor`, RIFL's *firstIncomplete*).
A command that the client abandoned counts as answered.

**Invariant: a command takes effect at most once.** A retry is recognized at every stage:

- From the command's first application until the floor passes it, its result is stored, having been
  written in the same batch as its effect. `check` returns `RecordedResult`.
- After the floor passes it, `check` returns `STALE`, because the floor never decreases.
- After the session is dropped, `check` returns `EXPIRED`, because the counter never decreases and
  so the session's number is never assigned again.
- When a table migrates to another group, all of its rows move and replace any that were there.

**Rollbacks.** A store that is rolled back to a copy cannot know it, and assigns session numbers a
second time. Each client therefore starts a session at a random sequence number (`draw_first_seq`),
and a command's identity is the pair of both numbers. If two clients hold one session number, the
first command of the one with the higher numbers raises the floor above all of the other's. The
other one gets `STALE` from then on, and opens a new session as it does after `EXPIRED`. Neither can
get the other's result unless their sequence numbers are within one window of each other, which has
a probability of about 2^-24, and their commands are identical too.

The rows are stored under a prefix that the caller chooses. Integers are big-endian, and each value
starts with a format byte:

=====================  =====================================================================
key                    value
=====================  =====================================================================
prefix, u64 0          format, u64 highest session number assigned, u32 open sessions
prefix, u64 session    format, u64 floor, then one record per result in the order applied:
                       u64 seq, u8 length, 8-byte digest of the command, result
=====================  =====================================================================

There is one row per session instead of one per result. The row holds as many results as the client
pipelines commands, and those commands arrive in the same entry, so one put covers them all.

A session's row changes with every command and is rarely read, so it is encoded lazily
(`raft.ports.LazyRow`). The digest, which is most of a session's cost, is computed only when a retry
needs it or the row is written to the database.
"""

from collections.abc import Iterator
from enum import Enum
from hashlib import blake2b
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple, Protocol

from raft.errors import StopReplica
from raft.ports import Reader, Rows

RESULT_BYTES_MAX: Final = 64
DIGEST_BYTES: Final = 8
WINDOW: Final = 64
"""Default limit on the unacknowledged commands in one session."""
SESSIONS_MAX: Final = 10_000
"""Maximum number of sessions per table. No more can be opened until some are dropped."""

_FORMAT: Final = 1
_COUNTER: Final = Struct(">BQI")
_FLOOR: Final = Struct(">BQ")
_RECORD: Final = Struct(">QB8s")
_NUMBER: Final = Struct(">Q")
_CACHED_MAX: Final = 1_024
"""Maximum number of decoded sessions cached per table. Each takes at most 1 KiB."""


class SequenceCheck(Enum):
    """The result of `check` for a command that has no recorded result."""

    FRESH = "fresh"  # new and allowed: apply it, then `record` its result
    STALE = "stale"  # below the floor: the client no longer waits for the result
    EXPIRED = "expired"  # the session was dropped or never opened; this is permanent
    OVER_WINDOW = "over window"  # too far above the floor; may be retried later
    REUSED = "reused"  # client error: the sequence number was used for another command


_FRESH: Final = SequenceCheck.FRESH  # avoids a 60 ns enum lookup


class Digestible(Protocol):
    """A command that can compute its own digest."""

    @property
    def digest(self) -> bytes:
        """A deterministic digest of `DIGEST_BYTES` bytes."""
        ...


class Encodable(Protocol):
    """A result that can serialize itself."""

    def encode(self) -> bytes:
        """Return a deterministic encoding of at most `RESULT_BYTES_MAX` bytes."""
        ...


Command = bytes | Digestible
"""A command's digest, or a command that computes it on demand. The value stays in memory until the
client acknowledges it, so pass the digest of a large command.
"""
Result = bytes | Encodable


class RecordedResult(NamedTuple):
    """The stored result of a command that was already applied. It may be a rejection."""

    result: bytes


Outcome = SequenceCheck | RecordedResult


class SessionRowDamaged(StopReplica):
    """A row of a session table cannot be decoded by this version."""

    def __init__(self, key: bytes, row: bytes) -> None:
        super().__init__(
            f"cannot decode session record {key.hex()} ({len(row)} bytes, starting with "
            f"{row[:16].hex()})"
        )
        self.key = key
        self.row = row


def digest(*parts: bytes) -> bytes:
    """Return the `DIGEST_BYTES`-byte digest that identifies a command with these parts.

    Multiple parts are length-prefixed, so that ("ab", "c") and ("a", "bc") differ.
    """
    if len(parts) == 1:
        return blake2b(parts[0], digest_size=DIGEST_BYTES).digest()
    hash_ = blake2b(digest_size=DIGEST_BYTES)
    for part in parts:
        hash_.update(_NUMBER.pack(len(part)))
        hash_.update(part)
    return hash_.digest()


class SessionTable:
    """The sessions of one shard, or of an unsharded state machine, under one key prefix.

    All state is in the rows passed to each call, but the table caches what it has read and written.
    To keep the cache valid, no other code may modify these rows, and the table's writes must not be
    discarded (a replica whose apply fails stops permanently). After a snapshot or a shard migration
    replaces the rows, create a new table or call `clear_cache`.

    The caller's codec must ensure that `session`, `seq` and `floor` are in [0, 2**64).
    """

    def __init__(
        self, prefix: bytes, *, window: int = WINDOW, sessions_max: int = SESSIONS_MAX
    ) -> None:
        assert window >= 1 and sessions_max >= 1, (window, sessions_max)
        self.prefix = prefix
        self.window = window
        self.sessions_max = sessions_max
        self._cached: dict[int, _Session] = {}  # by session number, oldest first
        self._cached_counter: tuple[int, int] | None = None  # the cached counter row

    def clear_cache(self) -> None:
        """Clear the cache after the rows were replaced."""
        self._cached.clear()
        self._cached_counter = None

    def open(self, rows: Rows) -> int | None:
        """Open a session and return its number, starting from 1.

        If the table is full, return None and change nothing, including the counter.
        """
        counter, open_count = self._read_counter(rows)
        if open_count >= self.sessions_max:
            return None
        number = counter + 1
        self._write_counter(rows, number, open_count + 1)
        rows.put(self._key(number), _FLOOR.pack(_FORMAT, 1))
        return number

    def skip(self, rows: Rows, numbers: int) -> None:
        """Skip the next `numbers` session numbers, which clients may already hold.

        Use this after restoring an earlier state, which lacks the sessions opened since. A client
        that returns with such a session is told that it expired, and never collides with another
        client's session of the same number.
        """
        counter, open_count = self._read_counter(rows)
        self._write_counter(rows, counter + numbers, open_count)

    def opened_since(self, rows: Reader, session: int) -> int:
        """Return how many session numbers were assigned or skipped after `session`."""
        return self._read_counter(rows)[0] - session

    def check(self, rows: Reader, session: int, seq: int, floor: int, command: Command) -> Outcome:
        """Decide how to handle command `seq` of `session`, without changing any rows.

        Args:
            floor: The lowest sequence number that the client is still waiting for. If it is above
                `seq`, this command itself is stale.
        """
        state = self._cached.get(session) or self._load(rows, session)
        if state is None:
            return SequenceCheck.EXPIRED
        if floor < state.floor:
            floor = state.floor
        if seq < floor:
            return SequenceCheck.STALE
        record = state.results.get(seq)
        if record is not None:
            data = _encode_record(record)
            if data[9:17] != _digest_of(command):
                return SequenceCheck.REUSED
            return RecordedResult(data[17:])
        if seq >= floor + self.window:
            return SequenceCheck.OVER_WINDOW
        return _FRESH

    def record(
        self, rows: Rows, session: int, seq: int, floor: int, command: Command, result: Result
    ) -> None:
        """Store the final result of a command that `check` found fresh in the same rows.

        This must be written in the same batch as the command's effect. Do not record non-final
        results, such as "the shard is elsewhere or has not arrived": the command must remain fresh
        in the group that owns the shard.
        """
        state = self._cached.get(session) or self._load(rows, session)
        assert state is not None, session
        state.raise_floor(floor)
        results = state.results
        assert seq not in results, f"session {session}: command {seq} was not fresh"
        results[seq] = [(seq, command, result)]
        rows.put_lazy(state.key, _SessionRow(state.floor, (*results.values(),)))

    def acknowledge(self, rows: Rows, session: int, floor: int) -> None:
        """Raise the session's floor to `floor` and discard the results below it.

        Use this for a retried command, which has a recorded result but may carry a newer floor.
        """
        state = self._load(rows, session)
        if state is not None and floor > state.floor:
            state.raise_floor(floor)
            rows.put_lazy(state.key, _SessionRow(state.floor, (*state.results.values(),)))

    def drop(self, rows: Rows, session: int, *, idle_since: int | None = None) -> bool:
        """Delete a session permanently. Return False if it does not exist or is no longer idle.

        Only a logged command may call this, or replicas would diverge. Never call it on a frozen
        shard, whose table is migrating.

        Args:
            idle_since: The sequence number that `scan_activity` reported when the session was found
                idle. None drops the session unconditionally, as when its client closes it.
        """
        state = self._load(rows, session)
        if state is None or (idle_since is not None and state.last != idle_since):
            return False
        counter, open_count = self._read_counter(rows)
        rows.delete(self._key(session))
        self._write_counter(rows, counter, open_count - 1)
        self._cached.pop(session, None)
        return True

    def scan_activity(
        self, rows: Reader, after: int = 0, seen: int = 0
    ) -> Iterator[tuple[int, int]]:
        """Yield each session above `after`, in order, with the highest sequence number it has used.

        A session that shows the same number after the expiry time has been idle. The leader then
        proposes to drop it, passing that number.

        The scan stops at the last session, because looking further could iterate over all the
        tombstones that follow it.

        Args:
            seen: The number of sessions up to and including `after`.
        """
        if (left := self.count(rows) - seen) <= 0:
            return
        for key, row in islice(rows.range(self._key(after + 1), self._key(2**64 - 1)), left):
            yield _NUMBER.unpack(key[len(self.prefix) :])[0], _decode_session(key, row).last

    def last_seq(self, rows: Reader, session: int) -> int | None:
        """Return what `scan_activity` reports for one session, or None if it does not exist."""
        state = self._load(rows, session)
        return None if state is None else state.last

    def count(self, rows: Reader) -> int:
        """Return the number of open sessions."""
        return self._read_counter(rows)[1]

    def _key(self, session: int) -> bytes:
        return self.prefix + _NUMBER.pack(session)

    def _read_counter(self, rows: Reader) -> tuple[int, int]:
        """Return the highest session number assigned and the number of open sessions."""
        if self._cached_counter is not None:
            return self._cached_counter
        key = self._key(0)
        row = rows.get(key)
        if row is None:
            return 0, 0
        if len(row) != _COUNTER.size or row[0] != _FORMAT:
            raise SessionRowDamaged(key, row)
        _, counter, open_count = _COUNTER.unpack(row)
        self._cached_counter = counter, open_count
        return counter, open_count

    def _write_counter(self, rows: Rows, counter: int, open_count: int) -> None:
        rows.put(self._key(0), _COUNTER.pack(_FORMAT, counter, open_count))
        self._cached_counter = counter, open_count

    def _load(self, rows: Reader, session: int) -> "_Session | None":
        state = self._cached.get(session)
        if state is not None:
            return state
        key = self._key(session)
        row = rows.get(key) if session else None  # row 0 holds the counter
        if row is None:
            return None
        state = _decode_session(key, row)
        if len(self._cached) >= _CACHED_MAX:
            del self._cached[next(iter(self._cached))]
        self._cached[session] = state
        return state


_Record = list[bytes | tuple[int, Command, Result]]
"""A one-element list holding either an encoded record or the (seq, command, result) to encode it
from. Successive versions of a row share these lists, so each record is encoded only once.
"""


class _Session:
    """A decoded session row. `results` maps sequence numbers to records, in the order applied."""

    __slots__ = ("floor", "key", "results")

    def __init__(self, key: bytes, floor: int, results: dict[int, _Record]) -> None:
        self.key = key  # the row's key
        self.floor = floor  # never decreases
        self.results = results  # invariant: floor <= seq < floor + window

    @property
    def last(self) -> int:
        """The highest sequence number used. Every one below the floor was used or abandoned."""
        return max(self.results, default=self.floor - 1)

    def raise_floor(self, floor: int) -> None:
        if floor <= self.floor:
            return
        if floor - self.floor <= len(self.results):
            for seq in range(self.floor, floor):
                self.results.pop(seq, None)
        else:
            self.results = {seq: result for seq, result in self.results.items() if seq >= floor}
        self.floor = floor


class _SessionRow:
    """A session's row after one command, encoded on demand. See `raft.ports.LazyRow`."""

    __slots__ = ("_floor", "_records")

    def __init__(self, floor: int, records: tuple[_Record, ...]) -> None:
        self._floor = floor
        self._records = records

    def encode(self) -> bytes:
        return _FLOOR.pack(_FORMAT, self._floor) + b"".join(map(_encode_record, self._records))


def _encode_record(record: _Record) -> bytes:
    content = record[0]
    if isinstance(content, bytes):
        return content
    seq, command, result = content
    data = result if isinstance(result, bytes) else result.encode()
    assert len(data) <= RESULT_BYTES_MAX, result
    data = _RECORD.pack(seq, len(data), _digest_of(command)) + data
    record[0] = data  # safe in any thread, because all compute the same bytes
    return data


def _digest_of(command: Command) -> bytes:
    digest = command if isinstance(command, bytes) else command.digest
    assert len(digest) == DIGEST_BYTES, command
    return digest


def _decode_session(key: bytes, row: bytes) -> _Session:
    if len(row) < _FLOOR.size or row[0] != _FORMAT:
        raise SessionRowDamaged(key, row)
    floor: int = _FLOOR.unpack_from(row)[1]
    results: dict[int, _Record] = {}
    at = _FLOOR.size
    while at < len(row):
        end = at + _RECORD.size
        if end > len(row):
            raise SessionRowDamaged(key, row)
        seq, length, _ = _RECORD.unpack_from(row, at)
        end += length
        if end > len(row) or seq < floor or seq in results:
            raise SessionRowDamaged(key, row)
        results[seq] = [row[at:end]]
        at = end
    return _Session(key, floor, results)
