"""Recognizes the rows of large Redis collections in a file, and checks that each one is whole.

A collection's head and its home name each other, and its segments' keys start with its home
(`shardkv/protocol/redis_segments.py`). A key's name alone proves nothing, because any client may
use a name of the same form.
"""

import re
from typing import Any, Final, NamedTuple

import msgpack

from shardkv.protocol.redis_legacy_lists import Parts, SegmentRange
from shardkv.protocol.redis_segments import (
    DECODE_ERRORS,
    LEGACY_HEAD,
    NODE,
    TREE_HEAD,
    is_segment_value,
    parse_segment_key,
)

_BEFORE_HOME: Final = re.compile(
    rb"%b|%b\xc4.(?:hash|set|zset|list|stream)" % (LEGACY_HEAD, TREE_HEAD), re.DOTALL
)
"""The start of a head, which continues with its home and its own key."""
_BRANCH: Final = NODE + b"\x92"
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
            if self.before == LEGACY_HEAD:
                replayed = Parts()
                for verb, *args in rest:
                    replayed.replay(verb, args)
                return [part.number for part in replayed.parts if isinstance(part, SegmentRange)]
            return [number for root in first for number in _node_children(root)]
        except DECODE_ERRORS:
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
    except DECODE_ERRORS:  # Another program wrote these bytes.
        return None
    if not isinstance(home, bytes) or home_of_key(home) != home:
        return None
    return Head(start[0], home, value[start.end() + fields.tell() :])


def parse_segment(key: bytes, value: bytes) -> tuple[bytes, int] | None:
    """Return the home and the number of a segment, or None for any other row."""
    found = parse_segment_key(key) if is_segment_value(value) else None
    return None if found is None or found[1] is None else (found[0], found[1])


def home_of_key(key: bytes) -> bytes | None:
    """Return the home if the key has the form of a segment or a home."""
    found = parse_segment_key(key)
    return None if found is None else found[0]


def _unpacker(data: bytes) -> Any:
    unpacker = msgpack.Unpacker(use_list=False, strict_map_key=False)
    unpacker.feed(data)
    return unpacker


def _segment_children(value: bytes) -> list[int]:
    if not value.startswith(_BRANCH):
        return []
    try:
        return _node_children(_unpacker(value[len(NODE) :]).unpack())
    except DECODE_ERRORS:
        return [_UNREADABLE]


def _node_children(node: Any) -> list[int]:
    height, children, *_ = node
    return [int(child[3]) for child in children] if height else []
