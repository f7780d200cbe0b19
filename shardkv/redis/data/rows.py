"""The keys that a run of commands sees: as they were read, and what the commands made of them.

A command asks for any key by `get`. One that has not been read ends the run: it is noted in
`missing`, the loop of `executor.py` reads it, and all commands run again, on new rows. So commands
may change what they get in place, and need no table that says where their keys are.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from enum import Enum, auto
from functools import cached_property
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

import msgpack

from shardkv.limits import KIB, TTL_SECONDS_MIN
from shardkv.redis.data.list_segments import is_long, is_piece, piece_name, piece_writes
from shardkv.redis.data.long_list import ITEM_BYTES, List, Span
from shardkv.redis.data.pubsub_messages import MESSAGE_SECONDS, prefix_of, stored
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.structures import CHANGED, Value
from shardkv.redis.data.values import CorruptValue, decode_value, writes_for
from shardkv.transactions import Version, Written
from shardkv.types import KEEP, Append, Delete, Keep, Put

V = TypeVar("V", bound=Value)

# Wire format: Redis clients match this text.
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
DATABASES: Final = 16
MOVED_BYTES_MAX: Final = 900 * KIB
"""So much of lists that change their names is written anew by one transaction, ..."""
MOVED_PIECES_MAX: Final = 60
"""... and a list with more pieces is not even read for that."""
LISTINGS: Final = b"\0\xfflisting"
"""What the names of rows begin with that are no keys, but answers of `KEYS` and its like."""


class RowNotLoaded(Exception):
    """The run needs a row that has not been read. A script's `pcall` may swallow this, so the loop
    goes by `Rows.missing`."""


class BlockingAttempt(Enum):
    """Which look at its keys this is for a command that may wait."""

    ONLY = auto()  # it is in a transaction or a script, where nobody waits
    FIRST = auto()
    AGAIN = auto()


class ReadRow(NamedTuple):
    """A key as it was read."""

    data: bytes | None
    """Its value in the store; None: it is absent."""
    version: int | None
    """None: it was not read, since the first command overwrites it."""
    ends: float | None
    """When it ends, in seconds since 1970; None: it stays."""
    value: Value | None = None
    """What `data` stands for, if somebody has it ready."""


UNREAD: Final = ReadRow(None, None, None)
A_FILE: Final = ReadRow(b"", None, None)
"""No command works on one, and its bytes are not read."""


class RunResult(NamedTuple):
    """What came of a run of commands.

    Attributes:
        missing: Rows that it lacked. If there are any the rest says nothing.
        is_whole: Whether a command saw several keys, so that these must be of one moment.
        rows: What it ran on; None: in another process.
    """

    answers: list[Reply]
    missing: Iterable[bytes] = ()
    is_whole: bool = False
    checks: Sequence[Version] = ()
    writes: Sequence[Written] = ()
    rows: "Rows | None" = None


class CachedRow(NamedTuple):
    """A key as commands left it."""

    value: Any
    ends: float | None


class Rows:
    """
    Args:
        seen: The keys that have been read, by their names in the store.
        now: Seconds since 1970.
        at_hand: Gives pieces of lists that need not be read.

    Attributes:
        db: The database of the command that runs.
        missing: Names of keys that the run lacked.
        is_whole: Whether a command saw several keys, so that these must be of one moment.
    """

    def __init__(
        self,
        seen: Mapping[bytes, ReadRow],
        now: float,
        at_hand: Callable[[bytes], ReadRow | None] = lambda name: None,
    ) -> None:
        self.now = now
        self.db = 0
        self.look = BlockingAttempt.ONLY
        self.missing: dict[bytes, None] = {}
        self.is_whole = False
        self._seen = seen
        self._cached_rows = at_hand
        self._long: dict[bytes, List] = {}  # lists with a home, as they were read
        self._kept: dict[bytes, CachedRow | None] = {}
        self._changed: dict[bytes, None] = {}
        self._touched: dict[bytes, None] = {}
        self._is_loose = False
        self._moved_bytes = 0
        self._published: list[Written] = []

    @cached_property
    def rng(self) -> Random:
        """Chance for commands that pick something. The clock seeds it."""
        return Random(self.now)

    def begin(
        self, db: int, *, is_loose: bool = False, look: BlockingAttempt = BlockingAttempt.ONLY
    ) -> None:
        """A command of this database begins.

        Args:
            is_loose: Whether it may show each key at a moment of its own.
        """
        self.db, self.look = db, look
        self._touched = {}
        self._is_loose = is_loose

    def get(self, key: bytes, db: int | None = None) -> CachedRow | None:
        """The key's value and end; None if it is absent.

        Raises:
            RowNotLoaded: it has not been read.
            ErrorReply: it is a file, or no key at all.
        """
        name = store_key(key, self.db if db is None else db)
        self._touched[name] = None
        if len(self._touched) > 1 and not self._is_loose:
            self.is_whole = True
        if name in self._kept:
            return self._kept[name]
        seen = self._seen.get(name)
        if seen is A_FILE:
            raise ErrorReply(WRONG_TYPE)
        if seen is None or seen.version is None:
            self.missing[name] = None
            raise RowNotLoaded
        kept: CachedRow | None = None
        if seen.data is not None and (seen.ends is None or seen.ends > self.now):
            kept = CachedRow(self._value(name, seen), seen.ends)
        self._kept[name] = kept
        return kept

    def _value(self, name: bytes, seen: ReadRow) -> Any:
        # A run before this one may have changed the value, and ended without a commit.
        is_clean = seen.value is not None and not seen.value.effects
        value = seen.value if is_clean else decode_value(seen.data or b"")
        if isinstance(value, List) and value.home:
            if value.owner != name:  # its bytes were copied here: the pieces are another key's
                value = CorruptValue()
                value.data = seen.data
            else:
                value.fetch, self._long[name] = self._fetch, value
        return value

    def _fetch(
        self, home: bytes, spans: Sequence[Span], nearby: Sequence[Span]
    ) -> list[list[bytes]]:
        """The items of these spans; see `List.fetch`."""
        pieces = [self._piece(piece_name(home, span.number)) for span in spans]
        if self.missing:
            for span in nearby:
                self._piece(piece_name(home, span.number))
            raise RowNotLoaded
        found = []
        for span, piece in zip(spans, pieces, strict=True):
            if not isinstance(piece, List) or piece.home or len(piece) < span.stop:
                self.is_whole = True  # the list is checked: most likely it has changed
                raise ErrorReply(CHANGED)
            found.append(piece.read(span.start, span.stop))
        return found

    def _piece(self, name: bytes) -> Any:
        """What lies at the name of a piece; None also where that is missing."""
        if (kept := self._kept.get(name)) is not None:
            return kept.value
        if name in self._seen:
            row = self._seen[name]
            kept = self._kept[name] = CachedRow(row.value or decode_value(row.data or b""), None)
            return kept.value
        known = self._cached_rows(name)
        if known is None:
            self.missing[name] = None
        return known and known.value

    def text(self, key: bytes) -> bytes | None:
        """The value of a key that is a string.

        Raises:
            ErrorReply: it is something else.
        """
        kept = self.get(key)
        if kept is None:
            return None
        if type(kept.value) is not bytes:
            raise ErrorReply(WRONG_TYPE)
        return kept.value

    def of(self, key: bytes, kind: type[V]) -> V | None:
        """The value of a key that is of this kind. Whoever changes it calls `keep`.

        Raises:
            ErrorReply: it is something else.
        """
        kept = self.get(key)
        if kept is None:
            return None
        if type(kept.value) is not kind:
            raise ErrorReply(CHANGED if isinstance(kept.value, CorruptValue) else WRONG_TYPE)
        return kept.value

    def holds(self, key: bytes, kind: type[Value]) -> bool:
        """Whether the key is there, and of this kind."""
        try:
            return self.of(key, kind) is not None
        except ErrorReply:
            return False

    def publish(self, channel: bytes, text: bytes) -> int:
        """Send a message with the commit; returns how many clients of this gateway will get it.

        That number is asked for as a row is, by the beginning of the channel's keys. The message
        is written under this name, too: `executor.py` adds a stamp.
        """
        prefix = prefix_of(channel)
        seen = self._seen.get(prefix)
        if seen is None:
            self.missing[prefix] = None
            raise RowNotLoaded
        self._published.append(Put(prefix, stored(text), None, MESSAGE_SECONDS))
        return int(seen.data or 0)

    def listed(self, command: str, args: Sequence[bytes]) -> Reply:
        """The answer of `KEYS` or its like. It is asked for as a row is, and no commit checks it.

        Raises:
            RowNotLoaded: it has not been asked for.
            ErrorReply: as its answer.
        """
        name = LISTINGS + msgpack.packb((command, self.db, args))
        seen = self._seen.get(name)
        if seen is None:
            self.missing[name] = None
            raise RowNotLoaded
        answer = msgpack.unpackb(seen.data or b"")
        if isinstance(answer, str):
            raise ErrorReply(answer)
        return answer

    def keep(self, key: bytes, value: Value) -> None:
        """Write a value that was changed. Its end stays as it is."""
        if value.is_empty:
            self.delete(key)
        else:
            self.put(key, value, KEEP)

    def expect(self, keys: Iterable[bytes]) -> None:
        """All of these will be asked for: so they are read at once.

        Raises:
            RowNotLoaded: some have not been read.
        """
        for key in keys:
            name = store_key(key, self.db)
            seen = self._seen.get(name, UNREAD)
            if name not in self._kept and seen is not A_FILE and seen.version is None:
                self.missing[name] = None
        if self.missing:
            raise RowNotLoaded

    def put(
        self, key: bytes, value: Any, ends: float | Keep | None = None, db: int | None = None
    ) -> None:
        """Write the key. It stays, unless `ends` says when it ends, or that this stays as it is."""
        name = store_key(key, self.db if db is None else db)
        if isinstance(ends, Keep):
            before = self.get(key, db)
            ends = None if before is None else before.ends
        is_over = ends is not None and ends <= self.now
        self._kept[name] = None if is_over else CachedRow(value, ends)
        self._changed[name] = None

    def moved(self, value: Any, key: bytes) -> Any:
        """What is put at the new key of a value that leaves its old one.

        Rights to pieces are those to the name in their keys, so a list gets new ones. One that is
        too long for that keeps its pieces, and with them the rights of its old name.
        """
        if not isinstance(value, List) or not value.home or len(value.pieces) > MOVED_PIECES_MAX:
            return value
        items = value.read(0, len(value))
        names = (len(value.pieces) + 4) * (len(value.home) + len(key) + 64)  # old ones and new
        size = sum(map(len, items)) + ITEM_BYTES * len(items) + names
        if self._moved_bytes + size > MOVED_BYTES_MAX:
            return value
        self._moved_bytes += size
        return deepcopy(value)

    def delete(self, key: bytes) -> bool:
        """Make the key absent; returns whether it was there."""
        if self.get(key) is None:
            return False
        name = store_key(key, self.db)
        self._kept[name] = None
        self._changed[name] = None
        return True

    def ran(self, answers: list[Reply], watched: Mapping[bytes, int]) -> RunResult:
        """What came of the run that gave these answers.

        Raises:
            ErrorReply: what it would write is not allowed.
        """
        if self.missing:
            return RunResult([], tuple(self.missing))
        return RunResult(answers, (), self.is_whole, *self.commit(watched), self)

    def commit(self, watched: Mapping[bytes, int]) -> tuple[list[Version], list[Written]]:
        """What must be so, and what is to be written if it is. A write checks its own key."""
        of_pieces = self._piece_writes()
        expected = {name: row.version for name, row in self._seen.items() if not is_piece(name)}
        expected.update(watched)
        writes: list[Written] = []
        for name in self._changed:
            kept, version = self._kept[name], expected.get(name)
            seen = self._seen.get(name, UNREAD)
            if kept is None:
                if version != 0:
                    writes.append(Delete(name, version))
                    expected.pop(name, None)
                continue
            ttl: float | Keep | None = KEEP
            if seen.data is None or kept.ends != seen.ends:
                ttl = None if kept.ends is None else max(kept.ends - self.now, TTL_SECONDS_MIN)
            writes += writes_for(name, seen.data, kept.value, version, ttl)
            expected.pop(name, None)
        checks = [
            Version(name, version) for name, version in expected.items() if version is not None
        ]
        return checks, writes + of_pieces + self._published

    def _piece_writes(self) -> list[Written]:
        lists: dict[bytes, List] = {}
        for name in self._changed:
            seen, kept = self._seen.get(name, UNREAD), self._kept[name]
            if name not in self._long and is_long(seen.data):  # overwritten without a look
                self._value(name, seen)
            if kept is not None and isinstance(kept.value, List):
                lists[name] = kept.value
        before = [value for name, value in self._long.items() if name in self._changed]
        return piece_writes(lists, before, lambda: self.rng.getrandbits(64))

    @property
    def read(self) -> dict[bytes, ReadRow]:
        """What was read, with the values that were made of it, but for strings. It is in no
        particular order, and without what was written. The run is over then."""
        for value in self._long.values():
            value.fetch, value.dropped = None, []
        return {
            name: self._seen[name]._replace(value=kept.value)
            for name, kept in self._kept.items()
            if kept is not None and isinstance(kept.value, Value) and name not in self._changed
        }

    def left(self, writes: Sequence[Written], versions: Sequence[int]) -> dict[bytes, ReadRow]:
        """The same after the commit: with what was written, and now has these versions."""
        found = self.read
        for write, version in zip(writes, versions, strict=True):
            name = write.key
            assert isinstance(name, bytes)
            kept = self._kept.get(name)
            if kept is None or not isinstance(kept.value, Value) or is_piece(name):
                continue
            assert isinstance(write, Put | Append) and isinstance(write.value, bytes)
            before = self._seen[name].data or b"" if isinstance(write, Append) else b""
            kept.value.data, kept.value.effects = before + write.value, []
            found[name] = ReadRow(kept.value.data, version, kept.ends, kept.value)
        return found


def store_key(key: bytes, db: int) -> bytes:
    """A key's name in the store: databases 1 to 15 have a prefix.

    Raises:
        ErrorReply: the store has no such key.
    """
    if db:
        return b"\0%c%b" % (db, key)
    if key[:1] == b"\0" and len(key) > 1 and (key[1] < DATABASES or key[1] == 0xFF):
        raise ErrorReply(
            "ERR keys with this zero-byte prefix are reserved for other databases and internal use"
        )
    if is_piece(key):
        raise ErrorReply("ERR keys of this form are reserved for segments of long lists")
    return key
