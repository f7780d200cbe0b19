"""The stream data structure: entries and the state of consumer groups."""

from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from shardkv.redis.data.structures import Effect, Value, Verb, expect_texts

Id: TypeAlias = tuple[int, int]
"""An entry ID: milliseconds since the epoch, and a sequence number."""

PART_MAX: Final = 2**64 - 1
FIRST: Final[Id] = (0, 0)
LAST: Final[Id] = (PART_MAX, PART_MAX)
UNKNOWN: Final = -1
"""A group's entries-read count when deletions have made it unknown."""
ENTRY_BYTES: Final = 56
"""Per-entry overhead in size estimates: the ID, and a second copy of it while pending."""
FIELD_BYTES: Final = 3


def text_of(entry: Id) -> bytes:
    return b"%d-%d" % entry


def id_of(text: bytes) -> Id:
    """Parse a complete ID. Raise `ValueError` if it is invalid."""
    ms, _, number = text.partition(b"-")
    return int(ms), int(number)


class Pending(NamedTuple):
    """An entry that was delivered to a consumer and has not been acknowledged."""

    consumer: bytes
    since: int
    """The delivery time in milliseconds since the epoch."""
    times: int


class Group:
    """A consumer group.

    Attributes:
        last: The ID of the last delivered entry.
        read: The number of entries delivered, or `UNKNOWN`.
        consumers: When each consumer was last seen, in milliseconds since the epoch.
    """

    def __init__(self, last: Id, read: int) -> None:
        self.last = last
        self.read = read
        self.consumers: dict[bytes, int] = {}
        self.pending: dict[Id, Pending] = {}

    def pending_of(self, consumer: bytes | None = None) -> list[Id]:
        """Return the pending IDs of one consumer, or of all consumers, in stream order."""
        return sorted(
            [id for id, each in self.pending.items() if consumer in (None, each.consumer)]
        )


class Stream(Value):
    """A Redis stream.

    Attributes:
        order: The IDs of all entries in ascending order.
        last: The highest ID ever used.
        added: The number of entries ever added.
        deleted: The highest deleted ID, not counting trimmed entries.
        entries_bytes: The approximate stored size of the entries.
    """

    kind = b"stream"

    def __init__(self) -> None:
        super().__init__()
        self.entries: dict[Id, Sequence[bytes]] = {}
        self.entries_bytes = 0
        self.order: list[Id] = []
        self.last = FIRST
        self.added = 0
        self.deleted = FIRST
        self.groups: dict[bytes, Group] = {}

    def __len__(self) -> int:
        return len(self.order)

    @property
    def is_empty(self) -> bool:
        return False  # Consumer groups may be waiting for the first entry.

    @property
    def first(self) -> Id:
        return self.order[0] if self.order else FIRST

    def between(self, low: Id, high: Id) -> tuple[int, int]:
        """Return the slice bounds in `order` of the entries from `low` to `high`, inclusive."""
        return bisect_left(self.order, low), bisect_left(self.order, (high[0], high[1] + 1))

    def has_gap_from(self, entry: Id) -> bool:
        """Return whether an entry at or after this ID was deleted."""
        return bool(self.order) and self.first <= self.deleted and entry <= self.deleted

    def read_until(self, entry: Id) -> int:
        """Return the number of entries ever added up to this one, or `UNKNOWN`."""
        if not self.added or entry == self.last or (not self.order and entry < self.last):
            return self.added
        if entry > self.last or (self.deleted != FIRST and self.deleted >= self.first):
            return UNKNOWN
        if entry > self.first:
            return UNKNOWN
        return self.added - len(self) + (entry == self.first)

    def lag(self, group: Group) -> int | None:
        """Return the number of entries that the group has not read, or None if it is unknown."""
        if not self.added:
            return 0
        read = group.read
        if read == UNKNOWN or self.has_gap_from(group.last):
            read = self.read_until(group.last)
        return None if read == UNKNOWN else self.added - read

    def anew(self) -> Iterator[Effect]:
        for id, fields in self.entries.items():
            yield ("XADD", text_of(id), *fields)
        yield ("XSETID", text_of(self.last), self.added, text_of(self.deleted))
        for name, group in self.groups.items():
            yield ("XGROUP", name, text_of(group.last), group.read)
            for consumer, seen in group.consumers.items():
                yield ("XCONSUMER", name, consumer, seen)
            alike: dict[Pending, list[bytes]] = {}
            for id, pending in group.pending.items():
                alike.setdefault(pending, []).append(text_of(id))
            for pending, ids in alike.items():
                yield ("XCLAIM", name, *pending, *ids)

    def _add(self, args: Sequence[Any]) -> None:
        text, *fields = args
        expect_texts(fields)
        id = id_of(text)
        self.entries[id] = fields
        self.entries_bytes += _weight(fields)
        if self.order and id < self.order[-1]:
            insort(self.order, id)
        else:
            self.order.append(id)
        self.last = max(id, self.last)
        self.added += 1

    def _delete(self, args: Sequence[Any]) -> None:
        for text in args:
            id = id_of(text)
            self.entries_bytes -= _weight(self.entries.pop(id))
            del self.order[bisect_left(self.order, id)]
            self.deleted = max(id, self.deleted)

    def _trim(self, args: Sequence[Any]) -> None:
        (count,) = args
        for id in self.order[:count]:
            self.entries_bytes -= _weight(self.entries.pop(id))
        del self.order[:count]

    def _set_id(self, args: Sequence[Any]) -> None:
        last, added, deleted = args
        self.last, self.added, self.deleted = id_of(last), int(added), id_of(deleted)

    def _set_group(self, args: Sequence[Any]) -> None:
        name, last, read = args
        expect_texts([name])
        group = self.groups.setdefault(name, Group(FIRST, UNKNOWN))
        group.last, group.read = id_of(last), int(read)

    def _destroy(self, args: Sequence[Any]) -> None:
        (name,) = args
        del self.groups[name]

    def _set_consumer(self, args: Sequence[Any]) -> None:
        name, consumer, seen = args
        expect_texts([consumer])
        self.groups[name].consumers[consumer] = int(seen)

    def _delete_consumer(self, args: Sequence[Any]) -> None:
        name, consumer = args
        group = self.groups[name]
        for id in group.pending_of(consumer):
            del group.pending[id]
        del group.consumers[consumer]

    def _claim(self, args: Sequence[Any]) -> None:
        name, consumer, since, times, *ids = args
        expect_texts([consumer])
        pending = Pending(consumer, int(since), int(times))
        self.groups[name].pending.update(dict.fromkeys(map(id_of, ids), pending))

    def _acknowledge(self, args: Sequence[Any]) -> None:
        name, *ids = args
        for text in ids:
            del self.groups[name].pending[id_of(text)]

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


def _weight(fields: Sequence[bytes]) -> int:
    return ENTRY_BYTES + FIELD_BYTES * len(fields) + sum(map(len, fields))
