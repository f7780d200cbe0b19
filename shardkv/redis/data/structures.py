"""The hash, set and sorted set data structures, and the base class of all non-string values.

Commands modify a value only through `Value.do`, which applies an *effect*: a verb and its
arguments. The store holds the effects, which are replayed when the value is read, so every gateway
reconstructs exactly the value that another gateway wrote.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, TypeAlias

Effect: TypeAlias = tuple[Any, ...]
"""A verb and its arguments. Strings are bytes, and numbers are int or float."""
Verb: TypeAlias = Callable[[Any, Sequence[Any]], None]

CHANGED: Final = "ERR this value was changed by another program"
ROOM_BYTES: Final = 1024
"""A stored value may always grow to this size before compaction is considered."""
RESORT_ABOVE: Final = 32
"""Changing more members than this at once re-sorts the set instead of updating it one by one."""


class Value:
    """Base class of all Redis values other than strings.

    Attributes:
        effects: The effects applied since the value was read or created.
        data: The stored bytes that the value was decoded from.
        room: Compaction is considered when the stored size exceeds this many bytes.
        few: Compaction is also considered when the member count drops below this number.
    """

    kind: ClassVar[bytes]
    """The name that `TYPE` returns."""
    verbs: ClassVar[Mapping[str, Verb]]
    """The effects that the type supports. Every effect is deterministic."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.data: bytes | None = None
        self.room = ROOM_BYTES
        self.few = 0

    def do(self, verb: str, *args: Any) -> None:
        """Apply an effect and record it."""
        self.verbs[verb](self, args)
        self.effects.append((verb, *args))

    def __len__(self) -> int:
        """Return the number of members."""
        raise NotImplementedError

    @property
    def is_empty(self) -> bool:
        """Whether the value is empty, so that its key must be deleted."""
        return not len(self)

    def anew(self) -> Iterator[Effect]:
        """Yield the shortest sequence of effects that rebuilds the value from scratch."""
        raise NotImplementedError


def expect_texts(args: Iterable[Any]) -> None:
    """Check the types of arguments, because another program may have written the stored value.

    Raises:
        TypeError: An argument is not bytes.
    """
    if set(map(type, args)) - {bytes}:
        raise TypeError("expected byte strings")


class Hash(Value):
    kind = b"hash"

    def __init__(self) -> None:
        super().__init__()
        self.fields: dict[bytes, bytes] = {}

    def __len__(self) -> int:
        return len(self.fields)

    def anew(self) -> Iterator[Effect]:
        yield ("HSET", *[text for pair in self.fields.items() for text in pair])

    def _set(self, args: Sequence[Any]) -> None:
        expect_texts(args)
        self.fields.update(zip(args[::2], args[1::2], strict=True))

    def _delete(self, args: Sequence[Any]) -> None:
        for field in args:
            del self.fields[field]

    verbs: ClassVar[Mapping[str, Verb]] = {"HSET": _set, "HDEL": _delete}


class Set(Value):
    kind = b"set"

    def __init__(self, members: Iterable[bytes] = ()) -> None:
        super().__init__()
        self.members: dict[bytes, None] = dict.fromkeys(members)

    def __len__(self) -> int:
        return len(self.members)

    def anew(self) -> Iterator[Effect]:
        yield ("SADD", *self.members)

    def _add(self, args: Sequence[Any]) -> None:
        expect_texts(args)
        self.members.update(dict.fromkeys(args))

    def _remove(self, args: Sequence[Any]) -> None:
        for member in args:
            del self.members[member]

    verbs: ClassVar[Mapping[str, Verb]] = {"SADD": _add, "SREM": _remove}


class SortedSet(Value):
    """Members ordered by score, with ties ordered bytewise."""

    kind = b"zset"

    def __init__(self) -> None:
        super().__init__()
        self.scores: dict[bytes, float] = {}
        self._order: list[tuple[float, bytes]] | None = None  # None until it is sorted on demand.

    def __len__(self) -> int:
        return len(self.scores)

    @property
    def order(self) -> list[tuple[float, bytes]]:
        """All `(score, member)` pairs in ascending order."""
        if self._order is None:
            self._order = sorted([(score, member) for member, score in self.scores.items()])
        return self._order

    def rank(self, member: bytes) -> int:
        """Return the number of members that precede this one."""
        return bisect_left(self.order, (self.scores[member], member))

    def before(self, score: float, inclusive: bool) -> int:
        """Return the number of members with a score below `score` (or equal, if `inclusive`)."""
        if inclusive:
            if score == math.inf:
                return len(self)
            score = math.nextafter(score, math.inf)
        return bisect_left(self.order, (score,))

    def anew(self) -> Iterator[Effect]:
        yield ("ZADD", *[each for score, member in self.order for each in (score, member)])

    def _add(self, args: Sequence[Any]) -> None:
        scores, members = args[::2], args[1::2]
        expect_texts(members)
        if len(members) > RESORT_ABOVE:
            self._order = None
        for score, member in zip(map(float, scores), members, strict=True):
            if score != score:
                raise ValueError("score must not be NaN")
            self._leave(member)
            self.scores[member] = score
            if self._order is not None:
                insort(self._order, (score, member))

    def _remove(self, args: Sequence[Any]) -> None:
        if len(args) > RESORT_ABOVE:
            self._order = None
        for member in args:
            self._leave(member)
            del self.scores[member]

    def _leave(self, member: bytes) -> None:
        if self._order is not None and member in self.scores:
            del self._order[self.rank(member)]

    verbs: ClassVar[Mapping[str, Verb]] = {"ZADD": _add, "ZREM": _remove}
