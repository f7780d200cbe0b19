"""Moves the segments of large Redis collections along with their keys in an import with a prefix.

A collection's head and its home name each other, and its segments' keys contain its name. The
formats are defined in `shardkv/redis/data/segments.py` and `values.py`.
"""

import re
from typing import Final

import msgpack

_KEY: Final = re.compile(rb"\{.*\}/list/[0-9a-f]{16}(/[0-9]{1,19})?", re.DOTALL)
_BEFORE_HOME: Final = re.compile(
    rb"\xc1redis1(?:\x94\xa5LHOME|\x96\xa4TREE\xc4.(?:hash|set|zset|list|stream))", re.DOTALL
)
"""The start of a head, which continues with its home and its own key."""


def prefixed_key(prefix: bytes, key: bytes) -> bytes | None:
    """Return the new key of a segment or a home, or None for any other key."""
    return b"{" + prefix + key[1:] if _KEY.fullmatch(key) else None


def prefixed_value(prefix: bytes, key: bytes, value: bytes) -> bytes:
    """Return a row's value with the prefix added to the keys that it refers to, if any."""
    if not prefix:
        return value
    if (found := _KEY.fullmatch(key)) is not None:
        return value if found[1] else prefix + value
    if (start := _BEFORE_HOME.match(value)) is None:
        return value
    fields = msgpack.Unpacker()
    fields.feed(value[start.end() :])
    try:
        home, owner = fields.unpack(), fields.unpack()
    except (ValueError, msgpack.UnpackException):  # Another program wrote these bytes.
        return value
    if owner != key or not isinstance(home, bytes):
        return value
    names: bytes = msgpack.packb(prefixed_key(prefix, home) or home) + msgpack.packb(prefix + key)
    return start[0] + names + value[start.end() + fields.tell() :]
