"""Reply types, and their encoding in RESP2 and RESP3.

A reply is None, bytes, an int, a float, a bool, a list or dict of replies, or an instance of one of
the classes in this module.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain
from typing import Any, Final, NamedTuple

from shardkv.common.limits import MIB

REPLY_BYTES_MAX: Final = 64 * MIB
FRAME_BYTES: Final = 8
"""Approximate framing overhead of each element of a reply."""

type Reply = Any
"""None, bytes, int, float, bool, a reply class of this module, or a list or dict of replies."""


class SimpleString:
    """A status reply, such as `+OK`."""

    __slots__ = ("text",)

    def __init__(self, text: bytes) -> None:
        self.text = text


class ErrorReply(Exception):
    """An error reply. Clients treat its first word as the error code."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class Encoded(NamedTuple):
    """A reply that is already encoded for both protocol versions."""

    resp2: bytes
    resp3: bytes


class NullArray:
    """A null array: `*-1` in RESP2, which distinguishes it from a null bulk string."""


class SetReply(list[Reply]):
    """An unordered collection: a set in RESP3, and an array in RESP2."""


class Pairs(list[tuple[Reply, Reply]]):
    """Pairs: a flat array in RESP2, and an array of 2-element arrays in RESP3."""


class NamedPairs(list[tuple[Reply, Reply]]):
    """Named values: a map in RESP3, and an array of 2-element arrays in RESP2."""


class Map(list[tuple[Reply, Reply]]):
    """A map that is encoded like a dict but allows unhashable keys."""


class Push(list[Reply]):
    """An out-of-band push message, such as a pub/sub message."""


OK: Final = SimpleString(b"OK")
QUEUED: Final = SimpleString(b"QUEUED")
NULL_ARRAY: Final = NullArray()


def format_float(value: float) -> bytes:
    """Format a float with full precision."""
    return b"%.17g" % value


def encode(reply: Reply, protocol: int = 2) -> bytes:
    """Encode a reply in protocol version 2 or 3. Raise `ErrorReply` if it is too long."""
    encoder = _ENCODERS.get(type(reply))
    if encoder is None:
        assert isinstance(reply, ErrorReply), f"unsupported reply type: {type(reply).__name__}"
        encoder = _encode_error
    return encoder(reply, protocol)


def estimate_size(reply: Reply, enough: int) -> int:
    """Estimate a reply's encoded size, stopping as soon as the total exceeds `enough`."""
    if isinstance(reply, bytes):
        return FRAME_BYTES + len(reply)
    size = FRAME_BYTES
    if isinstance(reply, list | tuple | dict):
        for each in reply.items() if isinstance(reply, dict) else reply:
            size += estimate_size(each, enough - size)
            if size > enough:
                break
    return size


def _encode_bulk(reply: bytes, protocol: int) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(reply), reply)


def _encode_error(reply: ErrorReply, protocol: int) -> bytes:
    line = reply.text.encode("utf-8", "surrogateescape")
    return b"-%b\r\n" % line.replace(b"\r", b" ").replace(b"\n", b" ")


def _encode_float(reply: float, protocol: int) -> bytes:
    text = format_float(reply)
    return b",%b\r\n" % text if protocol == 3 else _encode_bulk(text, 2)


def _encode_bool(reply: bool, protocol: int) -> bytes:
    if protocol == 3:
        return b"#t\r\n" if reply else b"#f\r\n"
    return b":%d\r\n" % reply


def _encode_array(reply: list[Reply], protocol: int) -> bytes:
    return _encode_items(b"*%d\r\n" % len(reply), reply, protocol)


def _encode_items(head: bytes, replies: Iterable[Reply], protocol: int) -> bytes:
    parts, size = [head], 0
    for each in replies:
        part = encode(each, protocol)
        size += len(part)
        if size > REPLY_BYTES_MAX:  # A command can request the same value many times.
            raise ErrorReply(
                f"ERR the reply is longer than {REPLY_BYTES_MAX} bytes; any writes of the "
                "command were applied"
            )
        parts.append(part)
    return b"".join(parts)


def _encode_map(reply: Collection[tuple[Reply, Reply]], protocol: int) -> bytes:
    head = b"%%%d\r\n" % len(reply) if protocol == 3 else b"*%d\r\n" % (2 * len(reply))
    return _encode_items(head, chain.from_iterable(reply), protocol)


def _encode_set(reply: SetReply, protocol: int) -> bytes:
    return (b"~" if protocol == 3 else b"*") + _encode_array(reply, protocol)[1:]


def _encode_pairs(reply: Pairs, protocol: int) -> bytes:
    if protocol == 3:
        return _encode_array([list(pair) for pair in reply], 3)
    return _encode_array([each for pair in reply for each in pair], 2)


def _encode_named_pairs(reply: NamedPairs, protocol: int) -> bytes:
    if protocol == 3:
        return _encode_map(reply, 3)
    return _encode_array([list(pair) for pair in reply], 2)


def _encode_push(reply: Push, protocol: int) -> bytes:
    return (b">" if protocol == 3 else b"*") + _encode_array(reply, protocol)[1:]


_ENCODERS: Final[Mapping[type, Callable[[Any, int], bytes]]] = {
    type(None): lambda reply, protocol: b"_\r\n" if protocol == 3 else b"$-1\r\n",
    bytes: _encode_bulk,
    int: lambda reply, protocol: b":%d\r\n" % reply,
    float: _encode_float,
    bool: _encode_bool,
    list: _encode_array,
    dict: lambda reply, protocol: _encode_map(reply.items(), protocol),
    SimpleString: lambda reply, protocol: b"+%b\r\n" % reply.text,
    ErrorReply: _encode_error,
    NullArray: lambda reply, protocol: b"_\r\n" if protocol == 3 else b"*-1\r\n",
    Encoded: lambda reply, protocol: reply.resp3 if protocol == 3 else reply.resp2,
    SetReply: _encode_set,
    Pairs: _encode_pairs,
    NamedPairs: _encode_named_pairs,
    Map: _encode_map,
    Push: _encode_push,
}
