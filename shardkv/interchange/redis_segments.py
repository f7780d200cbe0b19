"""Recognizes the rows of large Redis collections in an export, and renames their segments.

A collection's head and its home name each other, and its segments' keys start with its home. The
formats are defined in `shardkv/redis/data/segments.py` and `values.py`.
"""

import re
from typing import Final, NamedTuple

import msgpack

_MARK: Final = b"\xc1redis1"
_KEY: Final = re.compile(rb"(\{.*\}/list/[0-9a-f]{16})(/[0-9]{1,19})?", re.DOTALL)
_BEFORE_HOME: Final = re.compile(
    _MARK + rb"(?:\x94\xa5LHOME|\x96\xa4TREE\xc4.(?:hash|set|zset|list|stream))", re.DOTALL
)
"""The start of a head, which continues with its home and its own key."""


class Head(NamedTuple):
    """The value of a large collection's key, split around its home and its own key."""

    before: bytes
    home: bytes
    after: bytes

    def encode(self, key: bytes, home: bytes) -> bytes:
        """Return the value to store at `key` if the segments are under `home`."""
        names: bytes = msgpack.packb(home) + msgpack.packb(key)
        return self.before + names + self.after


def parse_head(key: bytes, value: bytes) -> Head | None:
    """Parse the head of a collection. Return None for any other row."""
    if (start := _BEFORE_HOME.match(value)) is None:
        return None
    fields = msgpack.Unpacker()
    fields.feed(value[start.end() :])
    try:
        home, owner = fields.unpack(), fields.unpack()
    except (ValueError, msgpack.UnpackException):  # Another program wrote these bytes.
        return None
    if owner != key or not isinstance(home, bytes) or home_of_key(home) != home:
        return None
    return Head(start[0], home, value[start.end() + fields.tell() :])


def home_of_key(key: bytes) -> bytes | None:
    """Return the home if the key has the form of a segment or a home."""
    found = _KEY.fullmatch(key)
    return None if found is None else found[1]


class CollectionSurvey:
    """Records which parts of each collection an export contains.

    An export of a key prefix can have a head without its segments, or the reverse.
    """

    def __init__(self) -> None:
        self._with_head: set[bytes] = set()
        self._with_parts: set[bytes] = set()
        self._with_segments: set[bytes] = set()

    def add(self, key: bytes, value: bytes) -> None:
        """Record a row of the export."""
        if (home := home_of_key(key)) is not None:
            self._with_parts.add(home)
            if value.startswith(_MARK):
                self._with_segments.add(home)
        elif (head := parse_head(key, value)) is not None:
            self._with_head.add(head.home)

    def is_complete(self, home: bytes) -> bool:
        """Return whether the export has both a head and the keys under its home."""
        return home in self._with_head and home in self._with_parts

    def lacks_head(self, home: bytes) -> bool:
        """Return whether the export has segments under this home, but not their head."""
        return home in self._with_segments and home not in self._with_head


def prefixed_key(prefix: bytes, key: bytes) -> bytes | None:
    """Return the new key of a segment or a home, or None for any other key."""
    return b"{" + prefix + key[1:] if _KEY.fullmatch(key) else None
