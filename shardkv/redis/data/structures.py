"""What hashes, sets and sorted sets are made of (pure).

Commands change them by `do` alone: a verb with its arguments. These verbs are what is stored, and
they are done again when the value is read. So what one gateway reads is what another one left.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, TypeAlias

Effect: TypeAlias = tuple[Any, ...]
"""A verb and its arguments: texts are bytes, numbers are int or float."""
Verb: TypeAlias = Callable[[Any, Sequence[Any]], None]

CHANGED: Final = "ERR this value was changed by another program"
ROOM_BYTES: Final = 1024
"""So long a value may always get before anybody asks whether it is worth it."""
RESORT_ABOVE: Final = 32
"""So many new members at once are sorted in, not put into their places one by one."""


class Value:
    """A value that is no string.

    Attributes:
        effects: What was done to it since it was read, or made.
        data: What it was read from.
        room: It is written anew at the latest when it gets longer than this in the store, ...
        few: ... or has fewer members than this.
    """

    kind: ClassVar[bytes]
    """What `TYPE` says."""
    verbs: ClassVar[Mapping[str, Verb]]
    """All that can be done to it. No verb leaves anything open: each has one outcome."""

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.data: bytes | None = None
        self.room = ROOM_BYTES
        self.few = 0

    def do(self, verb: str, *args: Any) -> None:
        """Change the value, and note how."""
        self.verbs[verb](self, args)
        self.effects.append((verb, *args))

    def __len__(self) -> int:
        """How many members it has."""
        raise NotImplementedError

    @property
    def is_empty(self) -> bool:
        """Whether its key is absent now."""
        return not len(self)

    def anew(self) -> Iterator[Effect]:
        """The fewest effects that make it from nothing."""
        raise NotImplementedError


def expect_texts(args: Iterable[Any]) -> None:
    """What was stored may come from another program.

    Raises:
        TypeError: one of them is no text.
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
    """Members by their scores; those of one score by their bytes."""

    kind = b"zset"

    def __init__(self) -> None:
        super().__init__()
        self.scores: dict[bytes, float] = {}
        self._order: list[tuple[float, bytes]] | None = None  # None: to be sorted when asked for

    def __len__(self) -> int:
        return len(self.scores)

    @property
    def order(self) -> list[tuple[float, bytes]]:
        """All members behind their scores, lowest first."""
        if self._order is None:
            self._order = sorted([(score, member) for member, score in self.scores.items()])
        return self._order

    def rank(self, member: bytes) -> int:
        """How many come before this member."""
        return bisect_left(self.order, (self.scores[member], member))

    def before(self, score: float, inclusive: bool) -> int:
        """How many have a lower score, or if `inclusive` one that is not higher."""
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
