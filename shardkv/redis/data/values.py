"""Encoding of Redis values in the store.

A string is stored as is, so `shardkv get` returns what `SET` wrote, and vice versa. Any other value
is stored as `MARK` followed by the effects that build it (`structures.py`), encoded with
MessagePack. An update appends its effects, so the Raft log carries only the change. When the
appended effects outgrow the value itself, the value is compacted by rewriting it in full.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar, Final

import msgpack

from shardkv.limits import KIB, TRANSACTION_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.redis.data.long_list import List
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.stream import Stream
from shardkv.redis.data.structures import (
    CHANGED,
    ROOM_BYTES,
    Effect,
    Hash,
    Set,
    SortedSet,
    Value,
    Verb,
)
from shardkv.transactions import Written
from shardkv.types import Append, Keep, Put
from shardkv.util.text import shown

MARK: Final = b"\xc1redis1"
"""Prefix of non-string values. Neither UTF-8 text nor MessagePack data starts with 0xc1."""
WHOLE_BYTES_MAX: Final = TRANSACTION_BYTES_MAX - 64 * KIB
"""Maximum compacted size of a value. Compaction must fit the value into one transaction."""
ENTRIES_BYTES_MAX: Final = WHOLE_BYTES_MAX - 128 * KIB
"""Maximum size of a stream's entries. The rest is for its groups, which grow as they consume."""
KINDS: Final[Mapping[str, type[Value]]] = {
    verb: kind for kind in (Hash, Set, SortedSet, List, Stream) for verb in kind.verbs
}


class CorruptValue(Value):
    """A value that starts with `MARK` but cannot be decoded, because another program changed it."""

    kind = b"unknown"
    verbs: ClassVar[Mapping[str, Verb]] = {}

    def __init__(self) -> None:
        super().__init__()
        self.room = VALUE_BYTES_MAX  # It is never compacted.

    def __len__(self) -> int:
        return 1

    def anew(self) -> Iterator[Effect]:
        raise ErrorReply(CHANGED)


def pack_effects(effects: Iterable[Effect]) -> bytes:
    return b"".join([msgpack.packb(effect) for effect in effects])


def unpack_effects(data: bytes) -> list[Effect]:
    """Decode the effects in a stored value. Raise `ValueError` if it is malformed."""
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=len(data), raw=False)
    unpacker.feed(memoryview(data)[len(MARK) :])
    effects = list(unpacker)
    if unpacker.tell() != len(data) - len(MARK) or not all(
        isinstance(effect, tuple) and effect and effect[0] in KINDS for effect in effects
    ):
        raise ValueError("data is not a valid sequence of effects")
    return effects


def decode_value(data: bytes) -> Any:
    """Decode a stored value into bytes for a string, or a `Value` for any other type."""
    if not data.startswith(MARK):
        return data
    try:
        effects = unpack_effects(data)
        value = KINDS[effects[0][0]]()
        for verb, *args in effects:
            value.verbs[verb](value, args)
    except (ValueError, TypeError, LookupError, OverflowError, msgpack.UnpackException):
        value = CorruptValue()
    value.data = data
    return value


def writes_for(
    name: bytes, before: bytes | None, value: Any, version: int | None, ttl: float | Keep | None
) -> list[Written]:
    """Return the writes that turn `before` into `value` if the key has this version.

    Args:
        before: The stored bytes, or None if the key does not exist or was not read.
        version: The required version, or None for any version.

    Raises:
        ErrorReply: The value is a string that starts with `MARK`, or has grown too long.
    """
    if isinstance(value, Value):
        return [_write(name, before, value, version, ttl)]
    if before is not None and value == before:  # Only the TTL or the version changes.
        return [Append(name, b"", version, ttl)]
    if value.startswith(MARK):
        raise ErrorReply(
            "ERR string value must not start with \\xc1redis1, a prefix reserved for other "
            "data types"
        )
    return [Put(name, value, version, ttl)]


def _write(
    name: bytes, before: bytes | None, value: Value, version: int | None, ttl: float | Keep | None
) -> Written:
    """Return a write that either appends the value's effects or compacts it.

    The choice and the size limit are reevaluated only when the value has grown enough to affect
    either, or has lost half of its members.
    """
    if isinstance(value, Stream) and value.entries_bytes > ENTRIES_BYTES_MAX:
        raise ErrorReply(
            f"ERR value too long: a stream's entries are limited to {ENTRIES_BYTES_MAX} bytes"
        )
    more = None if before is None or value.data is not before else pack_effects(value.effects)
    length = len(before or b"") + len(more or b"")
    if more is not None and length <= value.room and len(value) >= value.few:
        return Append(name, more, version, ttl)
    whole = MARK + pack_effects(value.anew())
    spare = WHOLE_BYTES_MAX - len(whole)
    # A pop can add a few bytes, because the offsets in a list's span get longer.
    if spare < 0 and (spare < -ROOM_BYTES or len(value) >= len(decode_value(before or b""))):
        raise ErrorReply(f"ERR value too long: {len(whole)} bytes, more than {WHOLE_BYTES_MAX}")
    worth = min(2 * len(whole) + ROOM_BYTES, VALUE_BYTES_MAX)
    value.few = len(value) // 2
    if more is None or length > worth:
        value.room = min(worth, WHOLE_BYTES_MAX)
        return Put(name, whole, version, ttl)
    value.room = min(worth, length + spare)
    return Append(name, more, version, ttl)


def type_of(value: Any) -> bytes:
    """Return the name that `TYPE` reports for a decoded value."""
    return value.kind if isinstance(value, Value) else b"string"


def lines(data: bytes) -> list[str] | None:
    """Return a stored value's effects as command lines, or None for a string or corrupt value."""
    if not data.startswith(MARK) or isinstance(decode_value(data), CorruptValue):
        return None
    return [" ".join(map(_word, effect)) for effect in unpack_effects(data)]


def _word(arg: Any) -> str:
    """Format an argument, quoting it if it would otherwise be read as several."""
    if isinstance(arg, float):
        return repr(arg).removesuffix(".0")
    if not isinstance(arg, bytes):
        return str(arg)
    text = shown(arg, len(arg))
    if text and not set(text) & set(" '\""):
        return text
    return '"' + text.replace('"', '\\"') + '"'


def type_of_data(data: bytes) -> bytes:
    """Return the name that `TYPE` reports for a stored value."""
    return type_of(decode_value(data)) if data.startswith(MARK) else b"string"
