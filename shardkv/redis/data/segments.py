"""Converts tree nodes to and from segments (`shardkv/protocol/redis_segments.py`)."""

from typing import Any, Final

import msgpack

from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.protocol.redis_segments import DECODE_ERRORS, MARK, NODE
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.tree import Branch, Child, Leaf, Node, Span

HEIGHT_MAX: Final = 32


def encode_segment(node: Node) -> bytes:
    """Encode a node whose children are all stored. Raise `ErrorReply` if it is too long."""
    data: bytes = NODE + msgpack.packb(node_fields(node))
    if len(data) > VALUE_BYTES_MAX:
        raise ErrorReply(
            f"ERR value too long: an element of a collection must fit in {VALUE_BYTES_MAX} bytes"
        )
    return data


def decode_segment(data: bytes | None) -> Node | None:
    """Decode a segment. Return None if it is missing or malformed."""
    if data is None or not data.startswith(MARK):
        return None
    try:
        verb, *fields = unpack(data)
        if verb == "RPUSH":  # A list segment of version 0.3.0. Its `Span` provides the keys.
            return Leaf((), fields)
        return node_from_fields(*fields) if verb == "NODE" else None
    except DECODE_ERRORS:
        return None


def unpack(data: bytes) -> Any:
    """Decode the one MessagePack object after `MARK`, with tuples for arrays."""
    return msgpack.unpackb(memoryview(data)[len(MARK) :], use_list=False, strict_map_key=False)


def node_fields(node: Node) -> tuple[Any, ...]:
    """Return a node as plain data: its height, then its keys and values or its children."""
    if isinstance(node, Leaf):
        return 0, node.keys, node.values
    return node.height, [
        (child.low, child.count, child.size, child.number, child.summary, child.pending)
        for child in node.children
    ]


def node_from_fields(fields: Any) -> Node:
    """Invert `node_fields`. Raise one of `DECODE_ERRORS` if the fields are malformed."""
    height, *rest = fields
    if height == 0:
        keys, values = rest
        if len(keys) != len(values):
            raise ValueError("a leaf must have one value for each key")
        return Leaf(keys, values)
    (rows,) = rest
    children = [Child(*row) for row in rows]
    if type(height) is not int or not 0 < height <= HEIGHT_MAX or not children:
        raise ValueError("invalid branch")
    for child in children:
        if not (
            type(child.count) is type(child.size) is type(child.number) is int
            and 0 <= child.count < 2**48
            and type(child.pending) is dict
            and child.node is None
        ):
            raise ValueError("invalid child")
        if isinstance(child.summary, tuple):
            child.summary = Span(*child.summary)
    return Branch(height, children)
