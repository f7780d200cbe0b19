"""The reference model: what users can observe, and what each call must do to it.

The model shares no code with the product, and knows nothing of shards, segments or caches. Each
operation is a function that changes a `Store` and returns the expected result. `redis_model.py` has
the Redis commands, and `checker.py` decides when keys expire and in which order calls took effect.

Where the manual allows two results, an operation looks at `Store.observed` to see which one the
product chose.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

KEEP: Final = "keep"
"""The TTL argument that preserves a key's deadline."""
ENCODED: Final = "<a Redis collection>"
"""What the other interfaces return for a Redis collection, whose bytes the model does not know."""
ROUNDING_SECONDS: Final = 0.003
PERMISSIONS: Final = {"admin": ("", ""), "writer": ("app/", "app/"), "reader": ("app/", None)}
"""The prefix that each user may read, and the one that it may write."""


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


class Export(NamedTuple):
    """The content of an exported file. Deadlines are relative to the time of the import."""

    entries: tuple[tuple[str, Entry], ...]
    siblings: frozenset[tuple[str, str]]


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

    user: str = "admin"
    began: float = 0.0
    ended: float = 0.0
    observed: Any = None

    def copy(self) -> "Store":
        names = ("entries", "floors", "locks", "watched")
        return replace(self, **{name: dict(getattr(self, name)) for name in names})

    def fingerprint(self) -> Hashable:
        tables = (self.entries, self.floors, self.locks, self.watched)
        return *[frozenset(table.items()) for table in tables], self.siblings, self.exported

    def may_write(self, key: str) -> bool:
        prefix = PERMISSIONS[self.user][1]
        return prefix is not None and key.startswith(prefix)

    def authorize(self, *keys: str, write: bool = False) -> None:
        for key in keys:
            if not key.startswith(PERMISSIONS[self.user][0]) or (write and not self.may_write(key)):
                raise DENIED

    def keys(self, prefix: str) -> list[str]:
        self.authorize(prefix)
        return sorted(key for key in self.entries if key.startswith(prefix))

    def get(self, key: str) -> Entry | None:
        self.authorize(key)
        return self.entries.get(key)

    def put(self, key: str, kind: str, value: Hashable, ttl: Any = None) -> None:
        """Write a key, with a TTL in seconds, `KEEP`, a `Deadline`, or None for no TTL."""
        self.authorize(key, write=True)
        self.entries[key] = Entry(kind, value, self.deadline(key, ttl))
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
        if version is None:
            return
        if (entry := self.entries.get(key)) is None:
            matches = version == 0
        elif entry.version is None:
            matches = version > self.floors.get(key, 0) and self.observed != MISMATCH
        else:
            matches = version == entry.version
        if not matches:
            raise MISMATCH

    def accepts_version(self, key: str, version: int) -> bool:
        """Return whether a client can see this version now, and remember it."""
        if (entry := self.entries.get(key)) is None:
            return version == 0
        if entry.version is None and version > self.floors.get(key, 0):
            self.entries[key], self.floors[key] = entry._replace(version=version), version
        return self.entries[key].version == version


# Values


def get(store: Store, key: str) -> Hashable:
    if (entry := store.get(key)) is None:
        return None
    if entry.kind == "file":
        raise Error("is-a-file")
    return entry.value if entry.kind == "string" else ENCODED


def get_with_ttl(store: Store, key: str) -> list[Any]:
    value, deadline = get(store, key), store.deadline(key, KEEP)
    return [value, deadline and Between(*store.remaining(deadline).shifted(0, ROUNDING_SECONDS))]


def put(store: Store, key: str, value: str, ttl: Any, if_version: int | None) -> None:
    store.authorize(key, write=True)
    store.check_version(key, if_version)
    store.put(key, "string", value, ttl)


def append(store: Store, key: str, value: str, ttl: Any) -> None:
    store.authorize(key, write=True)
    if key in store.entries and store.entries[key].kind == "file":
        raise Error("value-too-long")
    store.put(key, "string", f"{get(store, key) or ''}{value}", ttl)


def modify(store: Store, key: str, value: str) -> None:
    """Append in a read-modify-write transaction."""
    get(store, key)
    append(store, key, value, KEEP)


def add(store: Store, key: str, number: int, ttl: Any) -> int:
    store.authorize(key, write=True)
    entry = store.get(key) or Entry("string", "0")
    if entry.kind != "string" or not str(entry.value).isdigit():
        raise Error("not-a-number")
    total = int(str(entry.value)) + number
    store.put(key, "string", str(total), ttl)
    return total


def delete(store: Store, key: str, if_version: int | None) -> None:
    store.authorize(key, write=True)
    store.check_version(key, if_version)
    store.delete(key)


def txn(store: Store, checked: str, version: int, key: str, value: str, ttl: Any, old: str) -> None:
    """Check one key's version, then write a second key and delete a third one."""
    store.authorize(checked)
    store.authorize(key, old, write=True)
    store.check_version(checked, version)
    store.put(key, "string", value, ttl)
    store.delete(old)


def expire(store: Store, key: str, ttl: float | None) -> bool:
    """Set the TTL, or remove it if `ttl` is None. The version does not change."""
    store.authorize(key, write=key in store.entries or store.observed == DENIED)
    if (entry := store.get(key)) is not None:
        store.entries[key] = entry._replace(deadline=store.deadline(key, ttl))
    return entry is not None


# Many keys


def list_keys(store: Store, prefix: str) -> list[str]:
    return store.keys(prefix)


def delete_many(store: Store, *keys: str) -> list[bool]:
    store.authorize(*keys, write=True)
    return [store.delete(key) for key in keys]


def delete_prefix(store: Store, prefix: str, dry_run: bool) -> int | Between:
    store.authorize(prefix, write=not dry_run)
    keys = store.keys(prefix)
    if dry_run:  # It also counts the claims of locks, which a prefix delete leaves alone.
        return Between(len(keys), len(keys) + sum("{" in name for name in store.locks))
    return sum(map(store.delete, keys))


def misplace_option(store: Store, request: str, key: str, place: str) -> None:
    """Send an HTTP write with a safety option in the wrong place."""
    raise Error("bad-request")


def export(store: Store, prefix: str, format: str, keep_ttl: bool) -> list[str]:
    """Return the keys in the file."""
    entries = {key: store.entries[key] for key in store.keys(prefix)}
    written = store.observed if isinstance(store.observed, list) else ()
    entries = {
        key: e
        for key, e in entries.items()
        # A key whose TTL has elapsed is skipped, even if the store has not removed it yet.
        if e.deadline is None
        or (keep_ttl and (e.deadline.earliest > store.ended or key in written))
    }
    if format == "native":
        entries = {key: e for key, e in entries.items() if e.kind != "file" or not e.deadline}
    elif format == "json" and store.observed == Error("bad-request"):
        values = [store.entries[key] for key in store.keys(prefix)]
        if any(keep_ttl if e.deadline else not _is_text(e) for e in values if e.kind != "file"):
            raise store.observed
    else:  # Large collections are skipped, and the model does not know which ones are large.
        entries = {
            key: entry
            for key, entry in entries.items()
            if entry.kind == "string" or (entry.kind != "file" and key in written)
        }
    has_siblings = format == "native" or not prefix
    store.exported = Export(
        tuple(
            (key, Entry(e.kind, e.value, e.deadline and store.remaining(e.deadline)))
            for key, e in entries.items()
        ),
        frozenset(each for each in store.siblings if has_siblings and each[0].startswith(prefix)),
    )
    return list(entries)


def _is_text(entry: Entry) -> bool:
    return entry.kind == "string" and str(entry.value).isascii()


def import_(store: Store, prefix: str) -> None:
    """Import the file of the last successful export."""
    assert store.exported is not None
    for key, (kind, value, left, _) in store.exported.entries:
        deadline = left and left.shifted(store.began, store.ended + ROUNDING_SECONDS)
        store.put(prefix + key, kind, value, deadline)
    store.siblings |= {(prefix + key, value) for key, value in store.exported.siblings}


# Files


def write_file(store: Store, key: str, content: str) -> None:
    store.put(key, "file", content)


def read_file(store: Store, key: str) -> Hashable:
    if (entry := store.get(key)) is None:
        raise Error("key-not-found")
    if entry.kind != "file":
        raise Error("not-a-file")
    return entry.value


def delete_file(store: Store, key: str) -> None:
    store.authorize(key, write=store.observed == DENIED)  # It may look at the key first.
    read_file(store, key)
    store.delete(key)


# Locks


def acquire(store: Store, name: str, owner: str) -> bool:
    return store.locks.setdefault(name, owner) == owner


def release(store: Store, name: str, owner: str) -> None:
    if store.locks.get(name) == owner:
        del store.locks[name]


def fenced_put(store: Store, name: str, owner: str, value: str) -> None:
    """Write the key that has the lock's name, through the lock."""
    if store.locks.get(name) != owner:
        raise Error("lock-lost")
    store.put(name, "string", value)


# Siblings


def hinted_put(store: Store, key: str, value: str, rival: str | None) -> None:
    """Write on a node without a quorum, while a client of the other nodes writes `rival`."""
    store.put(key, "string", value if rival is None else rival)
    if rival is not None:
        store.siblings |= {(key, value)}


def siblings(store: Store, key: str) -> Sequence[str]:
    store.authorize(key)
    if store.observed == Error("is-a-file"):  # Over HTTP and gRPC, this also reads the key.
        get(store, key)
    return sorted(value for name, value in store.siblings if name == key)


def merge(store: Store, key: str, value: str) -> None:
    siblings(store, key)
    store.put(key, "string", value, KEEP)
    store.siblings = frozenset(each for each in store.siblings if each[0] != key)
