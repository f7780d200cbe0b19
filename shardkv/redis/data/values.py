"""How values lie in the store: what commands work on, and back (pure).

A string is the value itself, so that `shardkv get` shows what `SET` wrote, and the other way round.
All else is the effects that make it (`structures.py`), packed by msgpack behind a mark. So a change
is appended, and the log carries nothing but what changed. Once more was appended than the value is
worth it is written anew.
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
"""No text begins like this, and nothing packed by msgpack."""
WHOLE_BYTES_MAX: Final = TRANSACTION_BYTES_MAX - 64 * KIB
"""No value grows beyond this, as written anew. To shrink it must fit into a transaction."""
ENTRIES_BYTES_MAX: Final = WHOLE_BYTES_MAX - 128 * KIB
"""Of a stream. The rest is for its groups, which grow as they consume it."""
KINDS: Final[Mapping[str, type[Value]]] = {
    verb: kind for kind in (Hash, Set, SortedSet, List, Stream) for verb in kind.verbs
}


class CorruptValue(Value):
    """Bytes that begin as such a value does, and are none: another program changed them."""

    kind = b"unknown"
    verbs: ClassVar[Mapping[str, Verb]] = {}

    def __init__(self) -> None:
        super().__init__()
        self.room = VALUE_BYTES_MAX  # it is never written anew

    def __len__(self) -> int:
        return 1

    def anew(self) -> Iterator[Effect]:
        raise ErrorReply(CHANGED)


def pack_effects(effects: Iterable[Effect]) -> bytes:
    return b"".join([msgpack.packb(effect) for effect in effects])


def unpack_effects(data: bytes) -> list[Effect]:
    """Raises ValueError for what was not packed so."""
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=len(data), raw=False)
    unpacker.feed(memoryview(data)[len(MARK) :])
    effects = list(unpacker)
    if unpacker.tell() != len(data) - len(MARK) or not all(
        isinstance(effect, tuple) and effect and effect[0] in KINDS for effect in effects
    ):
        raise ValueError("data is not a valid sequence of effects")
    return effects


def decode_value(data: bytes) -> Any:
    """What commands work on: bytes are a string."""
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
    """The writes that make `value` of `before`, if the key has this version.

    Args:
        before: As it lies in the store; None: the key is absent, or nobody has looked.
        version: None: any.

    Raises:
        ErrorReply: it is a string that would be taken for something else, or it has grown too long.
    """
    if isinstance(value, Value):
        return [_write(name, before, value, version, ttl)]
    if before is not None and value == before:  # only its end changes, or its version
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
    """Append what was done to it, or write it anew. Which is better, and whether it is too long, is
    looked at again once it has grown enough for either, or has lost half of its members."""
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
    # A pop may add a few bytes: to the numbers of a list's span.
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
    """What `TYPE` says of it."""
    return value.kind if isinstance(value, Value) else b"string"


def lines(data: bytes) -> list[str] | None:
    """What a value is made of, as one would type it; None for a string."""
    if not data.startswith(MARK) or isinstance(decode_value(data), CorruptValue):
        return None
    return [" ".join(map(_word, effect)) for effect in unpack_effects(data)]


def _word(arg: Any) -> str:
    """An argument; in quotes where it would be read as several."""
    if isinstance(arg, float):
        return repr(arg).removesuffix(".0")
    if not isinstance(arg, bytes):
        return str(arg)
    text = shown(arg, len(arg))
    if text and not set(text) & set(" '\""):
        return text
    return '"' + text.replace('"', '\\"') + '"'


def type_of_data(data: bytes) -> bytes:
    """The same of a value as it lies in the store."""
    return type_of(decode_value(data)) if data.startswith(MARK) else b"string"
