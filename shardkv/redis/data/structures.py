"""The hash, set and sorted set data structures, and the base class of all non-string values.

Commands modify a value only through `Value.apply`, which applies an *effect*: a verb and its
arguments. The store holds a small value as its effects, which are replayed when the value is read.
It holds a large value as trees of segments (`tree.py`).
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, Self

from shardkv.redis.data.members import Members
from shardkv.redis.data.tree import Tree

type Effect = tuple[Any, ...]
"""A verb and its arguments. Strings are bytes, and numbers are int or float."""
type Verb = Callable[[Any, Sequence[Any]], None]

# Wire format: Redis clients match this text.
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
CHANGED: Final = "ERR this value was changed by another program"
COMPACT_BYTES_MIN: Final = 1024
"""A stored value may always grow to this size before compaction is considered."""


class Value:
    """Base class of all Redis values other than strings.

    Attributes:
        effects: The effects applied since the value was read or created.
        data: The stored bytes that the value was decoded from.
        compact_at_bytes: Compaction is considered when the stored size exceeds this many bytes.
        compact_below: Compaction is also considered below this member count.
        trees: The trees that hold the value's elements once it is segmented.
        home: The prefix of the segments' keys (`redis_segments.py`), or empty for a small value.
        owner: The store key that the segments belong to.
    """

    kind: ClassVar[bytes]
    """The name that `TYPE` returns."""
    verbs: ClassVar[Mapping[str, Verb]] = {}
    """The effects that the type supports. Every effect is deterministic."""

    def __init__(self, *trees: Tree) -> None:
        self.effects: list[Effect] = []
        self.data: bytes | None = None
        self.compact_at_bytes = COMPACT_BYTES_MIN
        self.compact_below = 0
        self.trees = trees
        self.home = self.owner = b""

    def apply(self, verb: str, *args: Any) -> None:
        """Record an effect and apply it.

        If a segment is missing, the effect may be applied only in part. Recording it first ensures
        that the value is then neither cached nor reused.
        """
        self.effects.append((verb, *args))
        self.verbs[verb](self, args)

    def __len__(self) -> int:
        """Return the number of members."""
        raise NotImplementedError

    @property
    def is_empty(self) -> bool:
        """Whether the value is empty, so that its key must be deleted."""
        return not len(self)

    def as_effects(self) -> Iterator[Effect]:
        """Yield the shortest sequence of effects that rebuilds the value. This reads all of it."""
        raise NotImplementedError

    def copy(self) -> Self:
        """Return an equal value that shares no segment with this one."""
        copy = type(self)()
        for verb, *args in self.as_effects():
            copy.verbs[verb](copy, args)
        return copy

    def move_to_segments(self, home: bytes, owner: bytes) -> None:
        """Keep all elements in `trees` from now on, with their segments under `home`."""
        self.home, self.owner = home, owner

    @property
    def segment_bytes(self) -> int:
        """The total size of the value's segments."""
        return sum([child.size for tree in self.trees for child in tree.children])

    def metadata(self) -> Iterator[Effect]:
        """Yield the effects that rebuild whatever is not in `trees`. They read no segment."""
        return iter(())


def check_bytes(args: Iterable[Any]) -> None:
    """Check the types of arguments, because another program may have written the stored value.

    Raises:
        TypeError: An argument is not bytes.
    """
    if set(map(type, args)) - {bytes}:
        raise TypeError("expected byte strings")


class MemberCollection[V](Value):
    """A value that consists of distinct members."""

    def __init__(self, *indexes: Tree) -> None:
        self.members: Members[V] = Members()
        super().__init__(self.members.tree, *indexes)

    def __len__(self) -> int:
        return len(self.members)

    def move_to_segments(self, home: bytes, owner: bytes) -> None:
        super().move_to_segments(home, owner)
        self.members.move_to_tree()

    def _remove(self, args: Sequence[Any]) -> None:
        self.members.remove(args)


class Hash(MemberCollection[bytes]):
    kind = b"hash"

    def as_effects(self) -> Iterator[Effect]:
        yield ("HSET", *[text for pair in self.members.all().items() for text in pair])

    def _set(self, args: Sequence[Any]) -> None:
        check_bytes(args)
        self.members.update(dict(zip(args[::2], args[1::2], strict=True)))

    verbs: ClassVar[Mapping[str, Verb]] = {"HSET": _set, "HDEL": MemberCollection._remove}


class Set(MemberCollection[int]):
    """Members that all have the value 1."""

    kind = b"set"

    def as_effects(self) -> Iterator[Effect]:
        yield ("SADD", *self.members.all())

    def _add(self, args: Sequence[Any]) -> None:
        check_bytes(args)
        self.members.update(dict.fromkeys(args, 1))

    verbs: ClassVar[Mapping[str, Verb]] = {"SADD": _add, "SREM": MemberCollection._remove}


class SortedSet(MemberCollection[float]):
    """Members with scores, and an index that orders them by score and then bytewise."""

    kind = b"zset"

    def __init__(self) -> None:
        self._order = Tree()
        super().__init__(self._order)

    def slice(self, start: int, stop: int) -> list[tuple[bytes, float]]:
        """Return the members with ranks in `[start, stop)`, and their scores."""
        return [(member, score) for (score, member), _ in self._order.slice(start, stop)]

    def rank(self, score: float, member: bytes = b"") -> int:
        """Return the number of members that would precede this one."""
        return self._order.rank((score, member))

    def count_below(self, score: float, inclusive: bool) -> int:
        """Return the number of members with a score below `score` (or equal, if `inclusive`)."""
        if score == (math.inf if inclusive else -math.inf):
            return len(self) if inclusive else 0
        return self.rank(math.nextafter(score, math.inf) if inclusive else score)

    def as_effects(self) -> Iterator[Effect]:
        pairs = self.slice(0, len(self))
        yield ("ZADD", *[each for member, score in pairs for each in (score, member)])

    def _add(self, args: Sequence[Any]) -> None:
        check_bytes(args[1::2])
        new = dict(zip(args[1::2], map(float, args[::2]), strict=True))
        if any(map(math.isnan, new.values())):
            raise ValueError("score must not be NaN")
        if old := self.members.update(new):
            self._order.delete([(score, member) for member, score in old.items()])
        self._order.insert([((score, member), 1) for member, score in new.items()])

    def _remove(self, args: Sequence[Any]) -> None:
        old = self.members.find(args)
        self.members.remove(args)
        self._order.delete([(score, member) for member, score in old.items()])

    def _remove_ranks(self, args: Sequence[Any]) -> None:
        start, stop = args
        self.members.remove([member for member, _ in self.slice(start, stop)])
        self._order.remove(start, stop)

    verbs: ClassVar[Mapping[str, Verb]] = {"ZADD": _add, "ZREM": _remove, "ZCUT": _remove_ranks}
