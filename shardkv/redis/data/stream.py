"""The stream data structure: entries and the state of consumer groups."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from shardkv.redis.data.structures import Effect, Value, Verb, check_bytes
from shardkv.redis.data.tree import Tree

type Id = tuple[int, int]
"""An entry ID: milliseconds since the epoch, and a sequence number."""
type Entry = tuple[Id, Sequence[bytes]]
"""An entry's ID, and its fields and values."""

PART_MAX: Final = 2**64 - 1
FIRST: Final[Id] = (0, 0)
LAST: Final[Id] = (PART_MAX, PART_MAX)
UNKNOWN: Final = -1
"""A group's entries-read count when deletions have made it unknown."""


def format_id(entry: Id) -> bytes:
    return b"%d-%d" % entry


def parse_full_id(text: bytes) -> Id:
    """Parse a complete ID. Raise `ValueError` if it is invalid."""
    ms, _, number = text.partition(b"-")
    id = int(ms), int(number)
    if not 0 <= min(id) <= max(id) <= PART_MAX:
        raise ValueError("stream ID out of range")
    return id


class Pending(NamedTuple):
    """An entry that was delivered to a consumer and has not been acknowledged."""

    consumer: bytes
    since: int
    """The delivery time in milliseconds since the epoch."""
    times: int


class Group:
    """A consumer group. Its pending entries are in the stream's trees.

    Attributes:
        last: The ID of the last delivered entry.
        read: The number of entries delivered, or `UNKNOWN`.
        consumers: When each consumer was last seen, in milliseconds since the epoch.
    """

    def __init__(self, last: Id, read: int) -> None:
        self.last = last
        self.read = read
        self.consumers: dict[bytes, int] = {}


class Stream(Value):
    """A Redis stream.

    Attributes:
        entries: The fields of each entry, by ID.
        last: The highest ID ever used.
        added: The number of entries ever added.
        deleted: The highest deleted ID, not counting trimmed entries.
    """

    kind = b"stream"
    metadata_verbs: Final = ("XSETID", "XGROUP", "XCONSUMER")

    def __init__(self) -> None:
        self.entries = Tree()
        self._pending = Tree()  # Maps (group, *id) to the fields of a `Pending`.
        self._by_consumer = Tree()  # Has a key (group, consumer, *id) for each pending entry.
        super().__init__(self.entries, self._pending, self._by_consumer)
        self.last = FIRST
        self.added = 0
        self.deleted = FIRST
        self.groups: dict[bytes, Group] = {}

    def __len__(self) -> int:
        return len(self.entries)

    @property
    def is_empty(self) -> bool:
        return False  # Consumer groups may be waiting for the first entry.

    @property
    def first(self) -> Id:
        return next((id for id, _ in self.entries.slice(0, 1)), FIRST)

    def rank_range(self, low: Id, high: Id) -> tuple[int, int]:
        """Return the range of ranks of the entries from `low` to `high`, inclusive."""
        start = 0 if low == FIRST else self.entries.rank(low)
        return start, len(self) if high >= self.last else self.entries.rank((*high, 0))

    def entries_after(self, id: Id, count: int | None) -> list[Entry]:
        """Return the first `count` entries (None for all) with a higher ID than this one."""
        if id >= self.last:
            return []
        start = self.entries.rank((*id, 0))
        return self.entries.slice(start, len(self) if count is None else start + count)

    def has_gap_from(self, entry: Id) -> bool:
        """Return whether an entry at or after this ID was deleted."""
        return FIRST < self.deleted >= entry and len(self) > 0 and self.first <= self.deleted

    def count_through(self, entry: Id) -> int:
        """Return the number of entries ever added up to this one, or `UNKNOWN`."""
        if not self.added or entry == self.last or (not len(self) and entry < self.last):
            return self.added
        first = self.first
        if entry > self.last or FIRST < self.deleted >= first or entry > first:
            return UNKNOWN
        removed = self.added - len(self)
        return removed + 1 if entry == first else removed

    def lag(self, group: Group) -> int | None:
        """Return the number of entries that the group has not read, or None if it is unknown."""
        if not self.added:
            return 0
        read = group.read
        if read == UNKNOWN or self.has_gap_from(group.last):
            read = self.count_through(group.last)
        return None if read == UNKNOWN else self.added - read

    # Pending entries

    def find_pending(self, group: bytes, ids: Iterable[Id]) -> dict[Id, Pending]:
        """Return those of the entries that are pending in the group."""
        found = self._pending.find([(group, *id) for id in ids])
        return {key[1:]: Pending(*fields) for key, fields in found.items()}

    def pending_count(self, group: bytes, consumer: bytes | None = None) -> int:
        _, start, stop = self._pending_range(group, consumer)
        return stop - start

    def pending(
        self, group: bytes, consumer: bytes | None = None, low: Id = FIRST, count: int | None = None
    ) -> list[tuple[Id, Pending]]:
        """Return the first `count` pending entries from `low` on, of one consumer or of all."""
        tree, start, stop = self._pending_range(group, consumer, low)
        items = tree.slice(start, stop if count is None else min(start + count, stop))
        if consumer is None:
            return [(key[1:], Pending(*fields)) for key, fields in items]
        return sorted(self.find_pending(group, [key[2:] for key, _ in items]).items())

    def last_pending(self, group: bytes) -> Id:
        """Return the highest pending ID of a group that has pending entries."""
        tree, _, stop = self._pending_range(group, None)
        (((_, ms, number), _),) = tree.slice(stop - 1, stop)
        return ms, number

    def _pending_range(
        self, group: bytes, consumer: bytes | None, low: Id = FIRST
    ) -> tuple[Tree, int, int]:
        tree = self._pending if consumer is None else self._by_consumer
        prefix = (group,) if consumer is None else (group, consumer)
        return tree, tree.rank((*prefix, *low)), tree.rank((*prefix, *LAST, 0))

    def as_effects(self) -> Iterator[Effect]:
        for id, fields in self.entries.slice(0, len(self)):
            yield ("XADD", format_id(id), *fields)
        yield from self.metadata()
        for name in self.groups:
            by_state: dict[Pending, list[bytes]] = {}
            for id, pending in self.pending(name):
                by_state.setdefault(pending, []).append(format_id(id))
            for pending, ids in by_state.items():
                yield ("XCLAIM", name, *pending, *ids)

    def metadata(self) -> Iterator[Effect]:
        yield ("XSETID", format_id(self.last), self.added, format_id(self.deleted))
        for name, group in self.groups.items():
            yield ("XGROUP", name, format_id(group.last), group.read)
            for consumer, seen in group.consumers.items():
                yield ("XCONSUMER", name, consumer, seen)

    # Effect implementations

    def _add(self, args: Sequence[Any]) -> None:
        text, *fields = args
        check_bytes(fields)
        id = parse_full_id(text)
        self.entries.insert([(id, tuple(fields))])
        self.last = max(id, self.last)
        self.added += 1

    def _delete(self, args: Sequence[Any]) -> None:
        ids = [parse_full_id(text) for text in args]
        self.entries.delete(ids)
        self.deleted = max(self.deleted, *ids)

    def _trim(self, args: Sequence[Any]) -> None:
        (count,) = args
        self.entries.remove(0, count)

    def _set_id(self, args: Sequence[Any]) -> None:
        last, added, deleted = args
        self.last, self.deleted = parse_full_id(last), parse_full_id(deleted)
        self.added = int(added)

    def _set_group(self, args: Sequence[Any]) -> None:
        name, last, read = args
        check_bytes([name])
        group = self.groups.setdefault(name, Group(FIRST, UNKNOWN))
        group.last, group.read = parse_full_id(last), int(read)

    def _destroy(self, args: Sequence[Any]) -> None:
        (name,) = args
        del self.groups[name]
        for tree in (self._pending, self._by_consumer):
            tree.remove(tree.rank((name,)), tree.rank((name + b"\0",)))

    def _set_consumer(self, args: Sequence[Any]) -> None:
        name, consumer, seen = args
        check_bytes([consumer])
        self.groups[name].consumers[consumer] = int(seen)

    def _delete_consumer(self, args: Sequence[Any]) -> None:
        name, consumer = args
        del self.groups[name].consumers[consumer]
        tree, start, stop = self._pending_range(name, consumer)
        self._pending.delete([(name, *key[2:]) for key, _ in tree.slice(start, stop)])
        tree.remove(start, stop)

    def _claim(self, args: Sequence[Any]) -> None:
        name, consumer, since, times, *texts = args
        check_bytes([name, consumer])
        ids = [parse_full_id(text) for text in texts]
        fields = (consumer, int(since), int(times))
        self._unassign(self._pending.update({(name, *id): fields for id in ids}))
        self._by_consumer.insert([((name, consumer, *id), 1) for id in ids])

    def _acknowledge(self, args: Sequence[Any]) -> None:
        name, *texts = args
        found = self._pending.find([(name, *parse_full_id(text)) for text in texts])
        self._pending.delete(found)
        self._unassign(found)

    def _unassign(self, items: Mapping[tuple[bytes, int, int], Sequence[Any]]) -> None:
        """Remove these items of `_pending` from the index by consumer."""
        self._by_consumer.delete([(key[0], fields[0], *key[1:]) for key, fields in items.items()])

    verbs: ClassVar[Mapping[str, Verb]] = {
        "XADD": _add,
        "XDEL": _delete,
        "XTRIM": _trim,
        "XSETID": _set_id,
        "XGROUP": _set_group,
        "XDESTROY": _destroy,
        "XCONSUMER": _set_consumer,
        "XDELCONSUMER": _delete_consumer,
        "XCLAIM": _claim,
        "XACK": _acknowledge,
    }
