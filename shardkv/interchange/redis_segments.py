"""Recognizes the rows of large Redis collections in a file, and checks that each one is whole.

A collection's head and its home name each other, and its segments' keys start with its home. The
formats are defined in `shardkv/redis/data/segments.py`, `values.py` and `legacy_lists.py`. A key's
name alone proves nothing, because any client may use a name of the same form.
"""

import re
from collections.abc import Iterable, Iterator
from random import Random
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from shardkv.limits import KEY_BYTES_MAX

_MARK: Final = b"\xc1redis1"
_KEY: Final = re.compile(rb"(\{.*\}/list/[0-9a-f]{16})(?:/([0-9]{1,19}))?", re.DOTALL)
_LEGACY_LIST: Final = _MARK + b"\x94\xa5LHOME"
_BEFORE_HOME: Final = re.compile(
    rb"%b|%b\x96\xa4TREE\xc4.(?:hash|set|zset|list|stream)" % (_LEGACY_LIST, _MARK), re.DOTALL
)
"""The start of a head, which continues with its home and its own key."""
_SEGMENT: Final = re.compile(
    _MARK + rb"(?:\x92\xa4NODE|(?:[\x91-\x9f]|\xdc..|\xdd....)\xa5RPUSH)", re.DOTALL
)
"""The start of a tree node, or of a list segment of version 0.3.0."""
_BRANCH: Final = _MARK + b"\x92\xa4NODE\x92"
_NAME_BYTES_MAX: Final = KEY_BYTES_MAX - len("{}/list//") - 16 - 19
_DECODE_ERRORS: Final = (ValueError, TypeError, LookupError, msgpack.UnpackException)
_UNREADABLE: Final = -1
"""Stands for the segments of a malformed head or branch. No segment has this number."""


class Head(NamedTuple):
    """The value of a large collection's key, split around its home and its own key."""

    before: bytes
    home: bytes
    after: bytes

    def encode(self, key: bytes, home: bytes) -> bytes:
        """Return the value to store at `key` if the segments are under `home`."""
        names: bytes = msgpack.packb(home) + msgpack.packb(key)
        return self.before + names + self.after

    def children(self) -> list[int]:
        """Return the numbers of the segments that the head itself refers to."""
        try:
            first, *rest = _unpacker(self.after)
            if self.before == _LEGACY_LIST:
                return _legacy_children(rest)
            return [number for root in first for number in _node_children(root)]
        except _DECODE_ERRORS:
            return [_UNREADABLE]


class CollectionSurvey:
    """Records which heads and segments a file contains.

    Attributes:
        heads: The line of each head, or None if it is not known, by its key and value.
    """

    def __init__(self) -> None:
        self.heads: dict[tuple[bytes, Head], int | None] = {}
        self._children: dict[bytes, dict[int, list[int]]] = {}
        """The children of each segment, by home and number."""

    def add(self, key: bytes, value: bytes, line: int | None = None) -> None:
        """Record a row."""
        if (segment := parse_segment(key, value)) is not None:
            home, number = segment
            self._children.setdefault(home, {})[number] = _segment_children(value)
        elif (head := parse_head(value)) is not None:
            self.heads.setdefault((key, head), line)
            self._children.setdefault(head.home, {})

    def is_home(self, key: bytes) -> bool:
        """Return whether a head or a segment in the file has this key as its home."""
        return key in self._children

    def needed(self, head: Head) -> set[int]:
        """Return the numbers of a collection's segments, except those below a missing branch."""
        children, found = self._children[head.home], set[int]()
        level = set(head.children())
        while level:
            found |= level
            level = {child for number in level for child in children.get(number, ())} - found
        return found

    def missing(self, head: Head) -> set[int]:
        """Return the numbers of the segments that a collection needs and the file lacks."""
        return self.needed(head) - self._children[head.home].keys()


def parse_head(value: bytes) -> Head | None:
    """Parse the head of a collection. Return None for any other value."""
    if (start := _BEFORE_HOME.match(value)) is None:
        return None
    fields = _unpacker(value[start.end() :])
    try:
        home, _owner = fields.unpack(), fields.unpack()
    except _DECODE_ERRORS:  # Another program wrote these bytes.
        return None
    if not isinstance(home, bytes) or home_of_key(home) != home:
        return None
    return Head(start[0], home, value[start.end() + fields.tell() :])


def parse_segment(key: bytes, value: bytes) -> tuple[bytes, int] | None:
    """Return the home and the number of a segment, or None for any other row."""
    found = _KEY.fullmatch(key) if _SEGMENT.match(value) else None
    return None if found is None or found[2] is None else (found[1], int(found[2]))


def home_of_key(key: bytes) -> bytes | None:
    """Return the home if the key has the form of a segment or a home."""
    found = _KEY.fullmatch(key)
    return None if found is None else found[1]


def new_home(key: bytes, rng: Random) -> bytes:
    """Return a random home for a collection at `key`, with the checksum that a gateway adds."""
    start = b"{%b}/list/%010x" % (key[:_NAME_BYTES_MAX], rng.getrandbits(40))
    return start + b"%06x" % (crc32(start) & 0xFFFFFF)


def segment_key(home: bytes, number: int) -> bytes:
    return b"%b/%d" % (home, number)


def _unpacker(data: bytes) -> Any:
    unpacker = msgpack.Unpacker(use_list=False, strict_map_key=False)
    unpacker.feed(data)
    return unpacker


def _segment_children(value: bytes) -> list[int]:
    if not value.startswith(_BRANCH):
        return []
    try:
        return _node_children(_unpacker(value[len(_MARK) :]).unpack()[1])
    except _DECODE_ERRORS:
        return [_UNREADABLE]


def _node_children(node: Any) -> list[int]:
    height, children, *_ = node
    return [int(child[3]) for child in children] if height else []


_Run = tuple[int | None, int]
"""Consecutive items of a 0.3.0 list: their segment, or None if they are inline, and their count."""


def _legacy_children(effects: Iterable[Any]) -> list[int]:
    """Replay the effects of a 0.3.0 list, and return the segments that still hold items."""
    runs: list[_Run] = []
    length = 0
    for effect in effects:
        for at, gone, new in _splices(effect, length):
            if at == length:
                runs.append(new)
            else:
                runs = [*_between(runs, 0, at), new, *_between(runs, at + gone, length)]
            length += new[1] - gone
    return [int(number) for number, _ in runs if number is not None]


def _splices(effect: Any, length: int) -> Iterator[tuple[int, int, _Run]]:
    """Yield where an effect removes items, how many it removes, and what replaces them."""
    match effect:
        case "LPUSH", *items:
            yield 0, 0, (None, len(items))
        case "RPUSH", *items:
            yield length, 0, (None, len(items))
        case "LPOP", gone:
            yield 0, gone, (None, 0)
        case "RPOP", gone:
            yield length - gone, gone, (None, 0)
        case "LPUT", at, gone, *items:
            yield at, gone, (None, len(items))
        case "LCUT", at, count, number:
            yield at, count, (number, count)
        case "RPIECES", *ranges:
            for number, start, stop in zip(ranges[::3], ranges[1::3], ranges[2::3], strict=True):
                yield length, 0, (number, stop - start)
                length += stop - start
        case _:
            raise ValueError("not an effect of a list")


def _between(runs: Iterable[_Run], start: int, stop: int) -> list[_Run]:
    """Return the runs of the items from `start` up to `stop`, with equal neighbors joined."""
    found: list[_Run] = []
    at = 0
    for number, count in runs:
        if (kept := min(stop, at + count) - max(start, at)) > 0:
            joined = found.pop()[1] if found and found[-1][0] == number else 0
            found.append((number, joined + kept))
        at += count
    return found
