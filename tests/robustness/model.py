"""The reference model: what users can observe, and what each call must do to it.

The model shares no code with the product, and knows nothing of shards, segments or caches. Each
operation is a function that changes a `Store` and returns the expected result. The operations are
in `native_model.py`, `redis_model.py` and `backup_model.py`, and `checker.py` decides when keys
expire and in which order calls took effect.

Where the manual allows two results, an operation looks at `Store.observed` to see which one the
product chose.
"""

import re
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

KEEP: Final = "keep"
"""The TTL argument that preserves a key's deadline."""
ENCODED: Final = "<a Redis collection>"
"""What the other interfaces return for a Redis collection, whose bytes the model does not know."""
FILE: Final = "<a file>"
"""What a listing or a watch returns for a file."""
DELETION: Final = "<a deletion>"
"""The value of a sibling that stands for a hinted delete."""
DATABASE_1: Final = "\0\1"
"""The prefix of the keys in Redis database 1."""
ROUNDING_SECONDS: Final = 0.003
_KEPT_FOR_A_NAME: Final = ("/lock/", "/list/", "/copy/")


class Permissions(NamedTuple):
    """The prefixes that a user was granted. Permission to write includes permission to read."""

    reads: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()

    def covers(self, key: str, *, write: bool = False, is_prefix: bool = False) -> bool:
        """Return whether the user may use a key, or every key with a prefix."""
        granted = self.writes if write else self.reads + self.writes
        names = [key]
        if tagged := re.fullmatch(r"\{([^}]*)\}(.*)", key, re.DOTALL):
            tag, rest = tagged.groups()
            is_kept = rest.startswith(_KEPT_FOR_A_NAME) or (
                is_prefix and any(each.startswith(rest) for each in _KEPT_FOR_A_NAME)
            )
            names.append(tag if is_kept else tag + rest)
        return any(name.startswith(granted) for name in names)


ADMIN_ONLY: Final = {"admin": Permissions(writes=("",))}


class Range(NamedTuple):
    """The keys from `start` up to, but not including, `end`."""

    start: str
    end: str | None

    @classmethod
    def of_prefix(cls, prefix: str) -> "Range":
        stem = prefix.rstrip("\xff")
        return cls(prefix, stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None)

    def holds(self, key: str) -> bool:
        return self.start <= key and (self.end is None or key < self.end)

    @property
    def is_empty(self) -> bool:
        return not self.holds(self.start)

    @property
    def prefix(self) -> str:
        """The longest prefix that all keys in the range share."""
        prefixes = [self.start[:length] for length in range(len(self.start), -1, -1)]
        return next(
            prefix
            for prefix in prefixes
            if (end := Range.of_prefix(prefix).end) is None
            or (self.end is not None and self.end <= end)
        )


@dataclass(frozen=True)
class Error(Exception):
    """A call was rejected and had no effect. The name is the HTTP API's problem type."""

    name: str


DENIED: Final = Error("not-allowed")
MISMATCH: Final = Error("version-mismatch")


@dataclass(frozen=True, eq=False)
class Between:
    """An expected result that equals any number in a range."""

    low: float
    high: float

    def __eq__(self, other: object) -> bool:
        return isinstance(other, int | float) and self.low <= other <= self.high

    __hash__ = None  # type: ignore[assignment]


class Deadline(NamedTuple):
    """The interval in which a TTL elapses. The exact time at which it started is unknown."""

    earliest: float
    latest: float

    def shifted(self, earliest: float, latest: float) -> "Deadline":
        return Deadline(self.earliest + earliest, self.latest + latest)


class Entry(NamedTuple):
    """The content of a key."""

    kind: str
    """`string`, `file`, or the name of a Redis collection type."""
    value: Hashable
    deadline: Deadline | None = None
    version: int | None = None
    """None until a client has seen it."""
    duration: float | None = None
    """The full TTL, which a renewal restores. None if there is none, or if it is unknown."""


class Export(NamedTuple):
    """The content of an exported file. Deadlines are relative to the time of the import."""

    entries: tuple[tuple[str, Entry], ...]
    siblings: frozenset[tuple[str, str]]


class Point(NamedTuple):
    """The state at a point of a continuous backup. Deadlines are relative to a restore."""

    entries: tuple[tuple[str, Entry], ...]
    siblings: frozenset[tuple[str, str]]
    locks: tuple[tuple[str, str], ...]
    pending: tuple[tuple[tuple[str, str], Hashable], ...]
    deadlines: tuple[tuple[str, float], ...]
    """The earliest time at which each TTL ends, which a restore of the cluster keeps."""


@dataclass
class Store:
    """One possible state of the store, and the call that is being applied to it."""

    entries: dict[str, Entry] = field(default_factory=dict)
    floors: dict[str, int] = field(default_factory=dict)
    """The next version that a client sees for a key must be higher than this."""
    siblings: frozenset[tuple[str, str]] = frozenset()
    locks: dict[str, str] = field(default_factory=dict)
    """The holder of each lock."""
    watched: dict[str, str] = field(default_factory=dict)
    """The keys of a Redis `WATCH`, and whether each has changed: `no`, `maybe` or `yes`."""
    exported: Export | None = None
    points: dict[int, Point] = field(default_factory=dict)
    pending: dict[tuple[str, str], Hashable] = field(default_factory=dict)
    """What a call on a key left for a later one: an upload, a lease or a recorded reply."""
    visited: dict[str, Entry | None] = field(default_factory=dict)
    """The keys that a stalled call has dealt with, and what they held at that moment."""

    users: Mapping[str, Permissions] = field(default_factory=ADMIN_ONLY.copy)
    user: str = "admin"
    began: float = 0.0
    ended: float = 0.0
    observed: Any = None

    def copy(self) -> "Store":
        names = ("entries", "floors", "locks", "watched", "pending", "visited", "points")
        return replace(self, **{name: dict(getattr(self, name)) for name in names})

    def fingerprint(self) -> Hashable:
        tables = (self.entries, self.floors, self.locks, self.watched, self.pending, self.visited)
        items = [frozenset(table.items()) for table in (*tables, self.points)]
        return *items, self.siblings, self.exported

    def may_read(self, key: str) -> bool:
        return self.users[self.user].covers(key)

    def may_write(self, key: str) -> bool:
        return self.users[self.user].covers(key, write=True)

    def authorize(self, *keys: str, write: bool = False) -> None:
        if not all(map(self.may_write if write else self.may_read, keys)):
            raise DENIED

    def keys(self, prefix: str) -> list[str]:
        return self.select(Range.of_prefix(prefix))

    def select(self, keys: Range, *, write: bool = False) -> list[str]:
        """Return the keys in a range, which must lie within one permitted prefix."""
        if keys.is_empty and self.observed != DENIED:
            return []
        prefix = "" if keys.is_empty else keys.prefix
        if not self.users[self.user].covers(prefix, write=write, is_prefix=True):
            raise DENIED
        return sorted(filter(keys.holds, self.entries))

    def get(self, key: str) -> Entry | None:
        self.authorize(key)
        return self.entries.get(key)

    def put(self, key: str, kind: str, value: Hashable, ttl: Any = None) -> None:
        """Write a key, with a TTL in seconds, `KEEP`, a `Deadline`, or None for no TTL."""
        self.authorize(key, write=True)
        duration = ttl if isinstance(ttl, int | float) else None
        if ttl == KEEP and key in self.entries:
            duration = self.entries[key].duration
        self.entries[key] = Entry(kind, value, self.deadline(key, ttl), None, duration)
        self._note_change(key, "yes")

    def touch(self, key: str) -> None:
        """Record a write that changed nothing, and so may or may not have made a new version."""
        if (entry := self.entries.get(key)) is not None:
            if entry.version is not None:
                self.floors[key] = entry.version - 1
            self.entries[key] = entry._replace(version=None)
            self._note_change(key, "maybe")

    def delete(self, key: str) -> bool:
        self.authorize(key, write=True)
        return self.drop(key)

    def drop(self, key: str) -> bool:
        """Remove a key on no user's behalf, and return whether it existed."""
        if key in self.entries:
            self._note_change(key, "yes")
        return self.entries.pop(key, None) is not None

    def _note_change(self, key: str, change: str) -> None:
        if self.watched.get(key) in ("no", "maybe"):
            self.watched[key] = change

    def deadline(self, key: str, ttl: Any) -> Deadline | None:
        if ttl == KEEP:
            return self.entries[key].deadline if key in self.entries else None
        if ttl is None or isinstance(ttl, Deadline):
            return ttl
        return Deadline(self.began + ttl - ROUNDING_SECONDS, self.ended + ttl + ROUNDING_SECONDS)

    def remaining(self, deadline: Deadline) -> Deadline:
        """Return the range of the seconds that are left at some point during the call."""
        return Deadline(*[max(0.0, at) for at in deadline.shifted(-self.ended, -self.began)])

    def check_version(self, key: str, version: int | None) -> None:
        """Evaluate `if_version`, which is 0 or a version that a client has seen."""
        is_claimed = self.observed != MISMATCH
        if version is not None and not self.is_unchanged(key, version, is_claimed=is_claimed):
            raise MISMATCH

    def is_unchanged(self, key: str, version: int, *, is_claimed: bool) -> bool:
        """Return whether a key is still at a version. Trust the product if both are possible."""
        if (entry := self.entries.get(key)) is None:
            return version == 0
        if entry.version is None:
            return version > self.floors.get(key, 0) and is_claimed
        return version == entry.version

    def accepts_version(self, key: str, version: int) -> bool:
        """Return whether a client can see this version now, and remember it."""
        if (entry := self.entries.get(key)) is None:
            return version == 0
        if entry.version is None and version > self.floors.get(key, 0):
            self.entries[key], self.floors[key] = entry._replace(version=version), version
        return self.entries[key].version == version
