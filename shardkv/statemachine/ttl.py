"""Keys that end by themselves: how long each lives, and when to look at it (pure).

These rows lie under the shard's prefix, so they move with the shard, and are in its snapshots and
backups:

===============================  ===================================================================
key below the copy's prefix      value
===============================  ===================================================================
`e`                              format, u64 the shard's clock in ms when it was last said, u64 the
                                 wall clock of that moment in ms (of embedded stores only; else 0)
`l` key                          format, u64 version, u64 ttl, u64 due, u64 filed: the key's *life*,
                                 in ms of the shard's clock
`x` u64 filed, key               format: *look at this key then*
===============================  ===================================================================

Neither a plain write nor a delete knows of these rows, and both cost what they did. They need not:
each gives its key another version, or none, and a life counts only for the version that it names.

Why each key with a life ends, and none too early:

1. *A key ends only by an `Expire` in the log*, on every replica alike. Reads look at no clock.
2. *Not early.* `Expire` looks at the life and at the row. The life must be of the row's version,
   and due by the time that the log has said. `server/clocks.py` says why that is never early.
3. *Not missed.* A key has one `x` row while it has a life. It is filed at `filed`, which is at most
   `due`. A renewal, and a longer ttl, leave it where it is: whoever comes there files it anew. A
   shorter ttl puts it earlier. So a key that is renewed every few seconds costs one small row each
   time.

`front` and `first` only save walks over what is deleted, which take 50 ms behind 200,000 rows. They
are bounds from below: a refused transaction may leave them too low, and never too high.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final, NamedTuple

from raft.mypyc_attributes import mypyc_attr
from raft.ports import Reader, Rows
from shardkv.limits import GARBAGE_BYTES_MAX, INTEGER_MAX
from shardkv.protocol.locks import CLAIM
from shardkv.statemachine.rows import RowDamaged, after_prefix, row_version

CLOCK: Final = b"e"
_TTL_PREFIX: Final = b"l"
_PLACES: Final = b"x"
_FORMAT: Final = 1
_FORMAT_BYTE: Final = bytes([_FORMAT])
_CLOCK_ROW: Final = Struct(">BQQ")
_TTL_ROW: Final = Struct(">BQQQQ")
_FILED: Final = Struct(">Q")
LOCKED_MS: Final = 1000
"""A key that a transaction has locked when it is due is looked at again after so long."""
NEVER: Final = INTEGER_MAX
CLAIMS_MAX: Final = 4096


class TtlEntry(NamedTuple):
    """Of the key's row at `version`. All but that in milliseconds of the shard's clock."""

    version: int
    ttl: int
    due: int
    filed: int


@mypyc_attr(allow_interpreted_subclasses=True)
class TtlTable:
    """The keys of one copy of a shard that end by themselves, and the shard's clock.

    Args:
        prefix, data_prefix: Of the keys of all rows of the copy, and of its data rows.
    """

    __slots__ = (
        "_data",
        "_end",
        "_front",
        "_lives",
        "_prefix",
        "are_loaded",
        "claims",
        "first",
        "is_timed",
        "time",
        "wall",
    )

    def __init__(self, prefix: bytes, data_prefix: bytes) -> None:
        self._prefix = prefix
        self._data = data_prefix
        self._lives = prefix + _TTL_PREFIX
        self._front = prefix + _PLACES
        self._end = after_prefix(self._front)
        self.are_loaded = False
        """Whether what is kept here is that of the rows: while the shard is served."""
        self.is_timed = False
        """Whether the log has ever said the time of this shard. Before that no key has a life."""
        self.time = 0
        """What the log said last."""
        self.wall = 0
        self.first = NEVER
        """No key has to be looked at before this time."""
        self.claims: OrderedDict[bytes, None] = OrderedDict()
        """Claims of locks that were written or renewed lately, those last that were so last. Some
        may be gone. Operators see them; nothing that is applied depends on them."""

    def load(self, rows: Reader) -> None:
        """Read what is kept in memory from the rows: the shard is served from here on."""
        self.are_loaded = True
        row = rows.get(self._prefix + CLOCK)
        self.is_timed = row is not None
        self.time = self.wall = 0
        self.first, self._front = NEVER, self._prefix + _PLACES
        self.claims.clear()
        if row is None:
            return
        if len(row) != _CLOCK_ROW.size or row[0] != _FORMAT:
            raise RowDamaged(self._prefix + CLOCK, row)
        _, self.time, self.wall = _CLOCK_ROW.unpack(row)
        self._find_first(rows)

    def say(self, rows: Rows, time: int, wall: int = 0) -> None:
        """The leader says the time. It never goes back."""
        if time > self.time or not self.is_timed:
            self.is_timed, self.time, self.wall = True, max(time, self.time), wall
            rows.put(self._prefix + CLOCK, _CLOCK_ROW.pack(_FORMAT, self.time, wall))

    # One key

    def begin(self, rows: Rows, key: bytes, version: int, ttl: int, due: int | None = None) -> None:
        """Let a key that was just written, at `version`, live for `ttl` ms from now.

        Args:
            due: When it ends, if its ttl began before it was written.
        """
        due = self.time + ttl if due is None else due
        known = self._entry(rows, key)
        if known is not None and known.filed <= due:
            filed = known.filed
        else:
            if known is not None:
                rows.delete(self._place(known.filed, key))
            filed = due
            self._file(rows, filed, key)
        self._put(rows, key, TtlEntry(version, ttl, due, filed))

    def keep(self, rows: Rows, key: bytes, before: int, version: int) -> None:
        """Let a key that was just written, at `version`, end when it would have at the version
        before; it stays if it would have stayed, or was absent."""
        life = self._entry(rows, key)
        if life is not None and life.version == before:
            self._put(rows, key, life._replace(version=version))

    def renew(self, rows: Rows, key: bytes, version: int) -> bool:
        """Let a key live for its whole ttl again, from now; its version stays. False: it is gone,
        or was written since.

        Args:
            version: 0: whichever it has; then a key without a life is left as it is.
        """
        if not version:
            return self.give(rows, key, 0, None)
        life = self._entry(rows, key)
        if life is None or life.version != version or self.version(rows, key) != version:
            return False
        self._put(rows, key, life._replace(due=self.time + life.ttl))
        return True

    def give(self, rows: Rows, key: bytes, version: int, ttl: int | None) -> bool:
        """Give a key another life: `ttl` ms from now, or for good if that is 0; None: its whole ttl
        again, if it has one. Its version stays. False: the key is gone, or was written since.

        A key whose life names this version is not looked at: its row may be long. If it was written
        or deleted a moment ago, then this came before that, since a life counts only for the
        version that it names.

        Args:
            version: 0: whichever it has.
        """
        life = self._entry(rows, key)
        if life is None or life.version != version:
            found = self.version(rows, key)
            if not found or version not in (0, found):
                return False
            version = found
        if ttl is None:
            if life is not None and life.version == version:
                self._put(rows, key, life._replace(due=self.time + life.ttl))
        elif ttl:
            self.begin(rows, key, version, ttl)
        elif life is not None:
            rows.delete(self._place(life.filed, key))
            rows.delete(self._lives + key)
        return True

    def of(self, rows: Reader, key: bytes, version: int) -> TtlEntry | None:
        """The life of a key whose row has this version; None: it stays."""
        life = self._entry(rows, key)
        return None if life is None or life.version != version else life

    # What is due

    def expire(
        self,
        rows: Rows,
        most: int,
        named: Sequence[bytes],
        is_locked: Callable[[bytes], bool],
        delete: Callable[[bytes, int], None],
    ) -> int:
        """End keys that are due by the time that was said last; returns how many.

        Args:
            most: How many places to look at, from the first on. It may be fewer: what is read is
                bounded.
            named: Keys to look at before that, wherever they are filed.
            is_locked: Whether a transaction has locked a key: it stays for a while.
            delete: Deletes a key's row, which has this version.
        """
        ended = 0
        for key in named:
            life = self._entry(rows, key)
            if life is not None and life.due <= self.time:
                ended += self._look(rows, key, life, is_locked, delete)[0]
        if self.first > self.time or not most:
            return ended
        due: list[tuple[int, bytes]] = []
        self.first, begin = NEVER, self._front
        self._front = self._end
        for place, _ in rows.range(begin, self._end):
            filed, key = self._parse(place)
            if filed > self.time or len(due) == most:
                self.first, self._front = filed, place
                break
            due.append((filed, key))
        size = 0
        for filed, key in due:
            if size >= GARBAGE_BYTES_MAX:
                self.first, self._front = filed, self._place(filed, key)
                break
            life = self._entry(rows, key)
            if life is None or life.filed != filed:  # never, by K3; and it is no reason to stop
                rows.delete(self._place(filed, key))
                continue
            gone, read = self._look(rows, key, life, is_locked, delete)
            ended, size = ended + gone, size + read
        return ended

    def _look(
        self,
        rows: Rows,
        key: bytes,
        life: TtlEntry,
        is_locked: Callable[[bytes], bool],
        delete: Callable[[bytes, int], None],
    ) -> tuple[bool, int]:
        """Look at one key. Returns whether it ended, and how many bytes were read for that."""
        row = rows.get(self._data + key)
        ended, again = False, 0
        if row is not None and row_version(self._data + key, row) == life.version:
            if life.due > self.time:
                again = life.due
            elif is_locked(key):
                again = self.time + LOCKED_MS
            else:
                delete(key, life.version)
                ended = True
        rows.delete(self._place(life.filed, key))
        if again:
            self._file(rows, again, key)
            self._put(rows, key, life._replace(filed=again))
        else:
            rows.delete(self._lives + key)
            self.claims.pop(key, None)  # whoever asks for the locks looks at each
        return ended, 0 if row is None else len(row)

    # Rows

    def _find_first(self, rows: Reader) -> None:
        place = next(iter(rows.range(self._front, self._end)), None)
        if place is None:
            self.first, self._front = NEVER, self._end
        else:
            self.first, self._front = self._parse(place[0])[0], place[0]

    def _file(self, rows: Rows, filed: int, key: bytes) -> None:
        place = self._place(filed, key)
        rows.put(place, _FORMAT_BYTE)
        self.first, self._front = min(self.first, filed), min(self._front, place)

    def _place(self, filed: int, key: bytes) -> bytes:
        return self._prefix + _PLACES + _FILED.pack(filed) + key

    def _parse(self, place: bytes) -> tuple[int, bytes]:
        at = len(self._prefix) + len(_PLACES)
        if len(place) <= at + _FILED.size:
            raise RowDamaged(place, b"")
        return _FILED.unpack_from(place, at)[0], place[at + _FILED.size :]

    def _put(self, rows: Rows, key: bytes, life: TtlEntry) -> None:
        if CLAIM in key:
            self.claims[key] = None
            self.claims.move_to_end(key)
            if len(self.claims) > CLAIMS_MAX:
                self.claims.popitem(last=False)
        rows.put(self._lives + key, _TTL_ROW.pack(_FORMAT, *life))

    def _entry(self, rows: Reader, key: bytes) -> TtlEntry | None:
        row = rows.get(self._lives + key)
        if row is None:
            return None
        if len(row) != _TTL_ROW.size or row[0] != _FORMAT:
            raise RowDamaged(self._lives + key, row)
        return TtlEntry(*_TTL_ROW.unpack(row)[1:])

    def version(self, rows: Reader, key: bytes) -> int:
        """Of the key's row; 0: it is absent."""
        row = rows.get(self._data + key)
        return 0 if row is None else row_version(self._data + key, row)
