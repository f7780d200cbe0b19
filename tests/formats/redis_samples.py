"""Samples of the stored form of large Redis collections, for the golden files."""

from shardkv.redis.data.lists import List
from shardkv.redis.data.segments import decode_segment, encode_segment, node_fields
from shardkv.redis.data.stream import Stream
from shardkv.redis.data.structures import Hash, Set, SortedSet
from shardkv.redis.data.tree import Branch, Child, Leaf, Span, fingerprint
from shardkv.redis.data.values import decode_value, encode_head

HOME = b"{q}/list/00000000000000ff"
HEADS = {
    Hash: [("HSET", b"f", b"1", b"g", b"2")],
    Set: [("SADD", b"a", b"b")],
    SortedSet: [("ZADD", 1.5, b"a", -2.0, b"b")],
    List: [("RPUSH", b"b", b"d"), ("LPUSH", b"a"), ("LPUT", 2, 0, b"c")],
    Stream: [
        ("XADD", b"1-1", b"f", b"v"),
        ("XGROUP", b"g", b"1-1", 1),
        ("XCONSUMER", b"g", b"c", 9),
        ("XCLAIM", b"g", b"c", 9, 1, b"1-1"),
    ],
}
KEY = b"\1\2\3\4field"
SEGMENTS = {
    "leaf": Leaf([KEY], [b"value"]),
    "branch of a hash": Branch(
        1, [Child(None, 2, 40, 2**62, fingerprint(KEY), {b"\1\3\0\0new": (b"value", 1)})]
    ),
    "branch of a list": Branch(
        1,
        [
            Child((0,), 1, 24_576, 0, Span(3, 5, 0), {(0,): (None, -1)}),
            Child((2,), 7, 90, 5, None, {}),
        ],
    ),
}


def samples():
    """Return the encoded bytes, a decoder and the expected result of each sample, by name."""
    found = {}
    for kind, effects in HEADS.items():
        value = kind()
        value.move_to_segments(HOME, b"q")
        for effect in effects:
            value.apply(*effect)
        found[f"head of a large Redis {kind.kind.decode()}"] = (
            encode_head(value),
            lambda raw: _content(decode_value(raw)),
            _content(value),
        )
    for name, node in SEGMENTS.items():
        found[f"segment of a Redis collection: {name}"] = (
            encode_segment(node),
            lambda raw: node_fields(decode_segment(raw)),
            node_fields(node),
        )
    return found


def _content(value):
    return value.home, value.owner, [*value.as_effects()], [*value.metadata()]
