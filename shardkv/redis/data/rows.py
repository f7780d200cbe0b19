"""The view of the store for one run of commands: the keys as read, plus buffered writes.

A command accesses any key with `Rows.get`. If the key has not been read yet, it is recorded in
`missing` and the run is aborted. The loop in `executor.py` then reads it and reruns all commands on
a fresh `Rows`. Commands may therefore modify values in place, and need not declare their keys in
advance. A script is too expensive to rerun, so its `Rows` has a loader that reads the key instead.
Every miss goes through `Rows.require`.

**Only the store decides that a key has expired.** A native client can change a key's TTL without
changing its version, so a version check cannot confirm a deadline that the gateway has read. Three
rules follow:

1. A key exists exactly if the store returned it. The gateway never compares a stored key's deadline
   with its own clock, and `ReadRow` holds no absolute time that could be compared.
2. A command that modifies a value writes it with `KEEP`, never with the TTL that it read.
3. A command that replaces a key states the new TTL, even if that equals the one that it read.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property, partial
from random import Random
from typing import Any, Final, NamedTuple

import msgpack

from shardkv.common.limits import TTL_SECONDS_MIN
from shardkv.common.transactions import TxnWrite, Version
from shardkv.common.types import KEEP, Append, Delete, Keep, Put
from shardkv.protocol.redis_segments import (
    homes_prefix,
    is_segment_key,
    parse_segment_key,
    segment_key,
)
from shardkv.redis.data.pubsub_messages import MESSAGE_SECONDS, channel_prefix, encode_message
from shardkv.redis.data.read_ahead import leaves_ahead
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.segment_writes import SegmentWrites
from shardkv.redis.data.structures import CHANGED, WRONG_TYPE, Value
from shardkv.redis.data.tree import Node
from shardkv.redis.data.values import (
    CorruptValue,
    File,
    Segment,
    decode_value,
    inline_write,
    is_segmented,
    string_write,
)
from shardkv.util.text import quoted

DATABASES: Final = 16
LISTINGS: Final = b"\0\xfflisting"
"""Prefix of the pseudo-keys that hold the results of `KEYS` and similar commands."""


class RowNotLoaded(Exception):
    """The run needs a key that has not been read.

    A script's `pcall` can swallow this exception, so the executor relies on `Rows.missing`.
    """


class SegmentMissing(ErrorReply):
    """A segment is gone. The collection has most likely changed since its head was read.

    The client sees this error only if the head is unchanged, so the collection is damaged.
    """

    def __init__(self, home: bytes) -> None:
        super().__init__(
            f"{CHANGED}: keys of this large collection under {quoted(home)} were deleted or "
            "overwritten by another client. Use DEL to remove the rest of it"
        )


class BlockingAttempt(Enum):
    """Whether this is a blocking command's only attempt, its first, or a retry."""

    ONLY = auto()  # Inside a transaction or script, which never blocks.
    FIRST = auto()
    RETRY = auto()


class ReadRow(NamedTuple):
    """A key as it was read from the store."""

    data: bytes | None
    """The stored value, or None if the key does not exist."""
    version: int | None
    """None if the key was not read because the first command overwrites it."""
    ttl_ms: int | None
    """The remaining TTL when the key was read, or None if it has no TTL."""
    value: Value | None = None
    """The decoded form of `data`, if it is already available."""


UNREAD: Final = ReadRow(None, None, None)
ABSENT: Final = ReadRow(None, 0, None)
type Loader = Callable[[Sequence[bytes]], object]
"""Adds the rows of these store keys to the read set. A key that it leaves out ends the run."""


def is_loaded(row: ReadRow | None) -> bool:
    """Return whether an entry of a read set holds what the store has at its key."""
    return row is not None and (row.version is not None or row.data is not None)


class RunResult(NamedTuple):
    """The result of a run of commands.

    Attributes:
        missing: The keys that the run needed but did not have. If there are any, the other fields
            are meaningless.
        needs_snapshot: Whether the run read several keys, which must then be consistent.
        rows: The `Rows` that the run used, or None if it ran in another process.
    """

    answers: list[Reply]
    missing: Iterable[bytes] = ()
    needs_snapshot: bool = False
    checks: Sequence[Version] = ()
    writes: Sequence[TxnWrite] = ()
    rows: "Rows | None" = None


class CachedRow(NamedTuple):
    """A key's value and expiry time, including the changes that commands have made."""

    value: Any
    expires_at: float | None
    """The expiry time in seconds since the epoch, which is always after `Rows.now`, or None."""
    keeps_ttl: bool = False
    """Whether no command has replaced the key or its TTL, so that the stored TTL still applies."""


class Rows:
    """The read set and write buffer of one run of commands.

    Args:
        seen: The rows that have been read, by store key.
        now: The current time in seconds since the epoch.
        cached_row: Returns cached segments, which need not be read.
        load: Adds missing rows to `seen` during the run. Without it, a miss ends the run.
        nonce: A random number, from which the keys of new segments are derived.
        seed: The seed of `rng`, by default `now`. A rerun must have the same seed, or it would pick
            other members than those whose segments were just read.

    Attributes:
        db: The database of the current command.
        missing: The store keys that the run needed but did not have.
        needs_snapshot: Whether the run read several keys, which must then be consistent.
        written: The store keys that were given a value since this attribute was last cleared.
    """

    def __init__(
        self,
        seen: Mapping[bytes, ReadRow],
        now: float,
        cached_row: Callable[[bytes], ReadRow | None] = lambda name: None,
        load: Loader | None = None,
        nonce: int = 0,
        seed: float | None = None,
    ) -> None:
        self.now = now
        self.db = 0
        self.attempt = BlockingAttempt.ONLY
        self.missing: dict[bytes, None] = {}
        self.needs_snapshot = False
        self._seen = seen
        self._cached_rows = cached_row
        self._load = load
        self._nonce = nonce
        self._seed = now if seed is None else seed
        self._misses: dict[bytes, Counter[int]] = {}  # By home and segment number.
        # The collections that had segments when they were read.
        self._segmented: dict[bytes, Value] = {}
        self._incomplete_home = b""  # The home of a segment that was needed but is missing.
        self._cached: dict[bytes, CachedRow | None] = {}
        self._changed: dict[bytes, None] = {}
        self._touched: dict[bytes, None] = {}
        self.written: dict[bytes, None] = {}
        self._published: list[TxnWrite] = []

    @cached_property
    def rng(self) -> Random:
        """The RNG for commands that pick at random."""
        return Random(self._seed)

    @property
    def used(self) -> Collection[bytes]:
        """The store keys that commands have read or written so far."""
        return self._cached.keys()

    def changed_keys(self) -> dict[bytes, CachedRow | None]:
        """Return the Redis keys of the current database that the run has written or deleted."""
        prefix = store_key(b"", self.db)
        return {
            name[len(prefix) :]: self._cached[name]
            for name in self._changed
            if name.startswith(prefix) and (prefix or not _has_reserved_prefix(name))
        }

    def count_stored(self, keys: Iterable[bytes]) -> int:
        """Return how many of these keys existed before the run. Raises as `require` does."""
        names = [store_key(key, self.db) for key in keys]
        self.require(names)
        return sum([self._seen[name].data is not None for name in names])

    def require(self, names: Iterable[bytes]) -> None:
        """Return once all these store keys are in the read set.

        The loader, if there is one, reads the absent keys in one round trip. Rows that were read at
        different times may be inconsistent, which the version checks of the commit detect.

        Raises:
            RowNotLoaded: Some keys have not been read. They are recorded in `missing`.
        """
        absent = [name for name in names if not is_loaded(self._seen.get(name))]
        if absent and self._load is not None and not self.missing:
            self._load(list(dict.fromkeys(absent)))
            absent = [name for name in absent if not is_loaded(self._seen.get(name))]
        if absent:
            self.missing.update(dict.fromkeys(absent))
            raise RowNotLoaded

    def get(self, key: bytes, db: int | None = None) -> CachedRow | None:
        """Return the key's value and expiry time, or None if it does not exist.

        Raises:
            RowNotLoaded: The key has not been read.
            ErrorReply: The key is reserved.
        """
        name = store_key(key, self.db if db is None else db)
        self._touched[name] = None
        if len(self._touched) > 1:
            self.needs_snapshot = True
        if name in self._cached:
            return self._cached[name]
        seen = self._seen.get(name)
        if seen is None or seen.version is None:
            self.require((name,))
            seen = self._seen[name]
        entry: CachedRow | None = None
        if seen.data is not None:
            # The store reports 0 for a key whose expiry it has postponed, as after an election.
            expires_at = None if seen.ttl_ms is None else self.now + max(seen.ttl_ms, 1) / 1000
            entry = CachedRow(self._decode_row(name, seen), expires_at, keeps_ttl=True)
        self._cached[name] = entry
        return entry

    def _decode_row(self, name: bytes, seen: ReadRow) -> Any:
        # An earlier run may have modified the value and then ended without committing.
        is_clean = seen.value is not None and not seen.value.effects
        value = seen.value if is_clean else decode_value(seen.data or b"")
        if isinstance(value, Value) and value.home:
            # The raw value was copied here, so its segments belong to another key.
            if value.owner != name:
                value = CorruptValue()
                value.data = seen.data
            else:
                self._segmented[name] = value
                for tree in value.trees:
                    tree.load = partial(self._load_nodes, value.home)
        return value

    def _load_nodes(self, home: bytes, numbers: Sequence[int], height: int) -> list[Node]:
        """Return the nodes in these segments. See `Tree.load`."""
        names = [segment_key(home, number) for number in numbers]
        unknown = [name for name in names if name not in self._cached]
        cached = {name: self._seen.get(name) or self._cached_rows(name) for name in unknown}
        if absent := [name for name, row in cached.items() if row is None]:
            self._misses.setdefault(home, Counter()).update(set(numbers))
            self.require(absent)
        for name, known in cached.items():
            row = known or self._seen[name]
            segment = Segment(row.data) if row.value is None else row.value
            self._cached[name] = CachedRow(segment, None)
        nodes = [entry and entry.value.node for entry in map(self._cached.get, names)]
        found = [node for node in nodes if node is not None and node.height == height]
        if len(found) < len(nodes):
            self._incomplete_home = home
            raise SegmentMissing(home)
        return found

    def get_string(self, key: bytes) -> bytes | None:
        """Return a string key's value, or None if it does not exist.

        Raises:
            ErrorReply: The key has another type.
        """
        entry = self.get(key)
        if entry is None:
            return None
        if type(entry.value) is not bytes:
            raise ErrorReply(WRONG_TYPE)
        return entry.value

    def get_as[V: Value](self, key: bytes, kind: type[V]) -> V | None:
        """Return the value of a key of type `kind`, or None. Call `save` after modifying it.

        Raises:
            ErrorReply: The key has another type.
        """
        entry = self.get(key)
        if entry is None:
            return None
        if type(entry.value) is not kind:
            raise ErrorReply(CHANGED if isinstance(entry.value, CorruptValue) else WRONG_TYPE)
        return entry.value

    def has_type(self, key: bytes, kind: type[Value]) -> bool:
        """Return whether the key exists and has this type."""
        try:
            return self.get_as(key, kind) is not None
        except ErrorReply:
            return False

    def publish(self, channel: bytes, text: bytes) -> int:
        """Publish a message with the commit, and return its subscriber count on this gateway.

        The count is loaded like a row, under the channel's key prefix. The message is written under
        the same prefix, to which `committer.py` appends a stamp.
        """
        prefix = channel_prefix(channel)
        self.require((prefix,))
        self._published.append(Put(prefix, encode_message(text), None, MESSAGE_SECONDS))
        return int(self._seen[prefix].data or 0)

    def query_keyspace(self, command: str, args: Sequence[bytes]) -> Reply:
        """Return the result of `KEYS` or a similar command without the writes of this run.

        The result is loaded like a row, but the commit does not validate it.

        Raises:
            RowNotLoaded: The result has not been loaded.
            ErrorReply: The command failed.
        """
        name = LISTINGS + msgpack.packb((command, self.db, args))
        self.require((name,))
        reply = msgpack.unpackb(self._seen[name].data or b"")
        if isinstance(reply, str):
            raise ErrorReply(reply)
        return reply

    def save(self, key: bytes, value: Value) -> None:
        """Write a modified value and keep its TTL, or delete the key if the value is empty."""
        if value.is_empty:
            self.delete(key)
        else:
            self.put(key, value, KEEP)

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Declare that all these keys are needed, so that they are read together.

        Raises:
            RowNotLoaded: Some keys have not been read.
        """
        names = [store_key(key, self.db) for key in keys]
        self.require([name for name in names if name not in self._cached])

    def put(
        self, key: bytes, value: Any, expires_at: float | Keep | None = None, db: int | None = None
    ) -> None:
        """Write a key.

        `expires_at` is its expiry time, `KEEP` to keep the current one, or None for no TTL.
        A time that has passed deletes the key.

        Raises:
            ErrorReply: The key is reserved, or the value is a file.
        """
        name = store_key(key, self.db if db is None else db)
        if isinstance(expires_at, Keep):
            before = self.get(key, db)
            self._cached[name] = before._replace(value=value) if before else CachedRow(value, None)
        else:
            is_past = expires_at is not None and expires_at <= self.now
            if isinstance(value, File) and not is_past:
                raise ErrorReply(WRONG_TYPE)
            self._cached[name] = None if is_past else CachedRow(value, expires_at)
        self._changed[name] = self.written[name] = None

    def delete(self, key: bytes) -> bool:
        """Delete the key, and return whether it existed."""
        if self.get(key) is None:
            return False
        name = store_key(key, self.db)
        self._cached[name] = None
        self._changed[name] = None
        return True

    def run_result(self, answers: list[Reply], watched: Mapping[bytes, int]) -> RunResult:
        """Return the result of the run that produced these replies.

        Raises:
            ErrorReply: A value to be written is invalid or too long.
            SegmentMissing: A command may have stopped halfway, so nothing must be committed.
        """
        try:
            if self._incomplete_home:
                raise SegmentMissing(self._incomplete_home)
            if not self.missing:
                with suppress(RowNotLoaded):  # Computing the writes may require more segments.
                    checks, writes = self.commit(watched)
                    return RunResult(answers, (), self.needs_snapshot, checks, writes, self)
            return RunResult([], tuple(self.missing | dict.fromkeys(self._segments_ahead())))
        finally:
            self._release_trees()

    def _release_trees(self) -> None:
        """Free the nodes that the run opened, and the trees' references to this object."""
        for value in self._segmented.values():
            for tree in value.trees:
                tree.release()

    def _segments_ahead(self) -> Iterator[bytes]:
        """Yield the unread segments that the next run will most likely need as well."""
        for value in self._segmented.values():
            for tree in value.trees if value.home in self._misses else ():
                for number in leaves_ahead(tree.root, self._misses[value.home]):
                    if (name := segment_key(value.home, number)) not in self._seen:
                        yield name

    def commit(self, watched: Mapping[bytes, int]) -> tuple[list[Version], list[TxnWrite]]:
        """Return the version checks and writes to commit.

        Each write checks the version of its own key.
        """
        segments = SegmentWrites(self._nonce)
        expected = {n: row.version for n, row in self._seen.items() if not is_segment_key(n)}
        expected.update(watched)
        writes: list[TxnWrite] = []
        owned, foreign_homes = self._changed_collections()
        for name in self._changed:
            entry, version = self._cached[name], expected.get(name)
            seen = self._seen.get(name, UNREAD)
            if entry is None:
                if seen.data is None:  # A client that watches the key must learn that it existed.
                    writes += [Put(name, b"", version), Delete(name)]
                else:
                    writes.append(Delete(name, version))
                expected.pop(name, None)
                continue
            ttl: float | Keep | None = KEEP
            if not entry.keeps_ttl:
                expiry = entry.expires_at
                ttl = None if expiry is None else max(expiry - self.now, TTL_SECONDS_MIN)
            change = (name, seen.data, entry.value, version, ttl)
            if isinstance(entry.value, Value):
                if entry.value.home in foreign_homes:
                    raise SegmentMissing(entry.value.home)
                write = None if entry.value.home else inline_write(*change)
                writes.append(write or segments.store(*change))
            else:
                writes.append(string_write(*change))
            expected.pop(name, None)
        segments.discard(owned)
        checks = [
            Version(name, version) for name, version in expected.items() if version is not None
        ]
        return checks, writes + segments.writes + self._published

    def _changed_collections(self) -> tuple[list[Value], set[bytes]]:
        """Return the changed collections that own their segments, and the other ones' homes.

        A user could store a head that names another key's home, and wait for a user with more
        permissions to modify or delete it. A home under another name is therefore trusted only if
        it points back to the head, as it does after a rename by version 0.9.0.

        Raises:
            RowNotLoaded: Such a home has not been read.
        """
        changed: dict[bytes, Value] = {}
        for name in self._changed:
            seen = self._seen.get(name, UNREAD)
            if name not in self._segmented and is_segmented(seen.data):
                self._decode_row(name, seen)  # It was overwritten without being decoded.
            if name in self._segmented:
                changed[name] = self._segmented[name]
        moved = {n: v.home for n, v in changed.items() if not v.home.startswith(homes_prefix(n))}
        self.require(moved.values())
        foreign = {name: home for name, home in moved.items() if self._seen[home].data != name}
        return [v for name, v in changed.items() if name not in foreign], set(foreign.values())

    @property
    def unchanged_rows(self) -> dict[bytes, ReadRow]:
        """The rows that were read but not written, with their decoded values.

        The order is unspecified, and strings are excluded. Accessing this property ends the run.
        """
        self._release_trees()
        return {
            name: self._seen[name]._replace(value=entry.value)
            for name, entry in self._cached.items()
            if entry is not None
            and isinstance(entry.value, Value)
            and entry.value.data is not None
            and name in self._seen
            and name not in self._changed
        }

    def rows_after_commit(
        self, writes: Sequence[TxnWrite], versions: Sequence[int]
    ) -> dict[bytes, ReadRow]:
        """Return the rows of `unchanged_rows`, plus the committed writes at their new versions."""
        found = self.unchanged_rows
        for write, version in zip(writes, versions, strict=True):
            name = write.key
            assert isinstance(name, bytes)
            if (parsed := parse_segment_key(name)) is not None:
                if isinstance(write, Put) and parsed[1] is not None:
                    assert isinstance(write.value, bytes)
                    found[name] = ReadRow(write.value, version, None, Segment(write.value))
                else:
                    found.pop(name, None)
                continue
            entry = self._cached.get(name)
            if entry is None or not isinstance(entry.value, Value):
                continue
            for tree in entry.value.trees:
                tree.release()
            assert isinstance(write, Put | Append) and isinstance(write.value, bytes)
            before = self._seen[name].data or b"" if isinstance(write, Append) else b""
            entry.value.data, entry.value.effects = before + write.value, []
            found[name] = ReadRow(entry.value.data, version, None, entry.value)
        return found


def _has_reserved_prefix(name: bytes) -> bool:
    return len(name) > 1 and name[0] == 0 and (name[1] < DATABASES or name[1] == 0xFF)


def store_key(key: bytes, db: int) -> bytes:
    """Return the store key for a Redis key. Databases 1 to 15 have a prefix.

    Raises:
        ErrorReply: The key is reserved.
    """
    if db:
        return b"\0%c%b" % (db, key)
    if key[:1] == b"\0" and _has_reserved_prefix(key):
        raise ErrorReply(
            "ERR keys with this zero-byte prefix are reserved for other databases and internal use"
        )
    if is_segment_key(key):
        raise ErrorReply("ERR keys of this form are reserved for segments of large collections")
    return key
