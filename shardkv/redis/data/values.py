"""Encoding of Redis values in the store.

A string is stored as is, so `shardkv get` returns what `SET` wrote, and vice versa. Any other value
starts with `MARK` and continues in MessagePack, in one of two forms:

- A small value is the effects that build it (`structures.py`). An update appends its effects, so
  the Raft log carries only the change. When the appended effects outgrow the value itself, the
  value is compacted by rewriting it in full.
- A large value is a *head*, `["TREE", type, home, owner, roots, metadata]`, whose trees continue in
  segments (`segments.py`).
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgpack

from shardkv.common.limits import KIB, VALUE_BYTES_MAX
from shardkv.common.transactions import TxnWrite
from shardkv.common.types import Append, Keep, Put
from shardkv.protocol.files import HEAD as FILE_HEAD
from shardkv.protocol.redis_segments import (
    DECODE_ERRORS,
    LEGACY_HEAD,
    MARK,
    TREE_HEAD,
    parse_segment_key,
)
from shardkv.redis.data import legacy_lists
from shardkv.redis.data.lists import List
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.segments import decode_segment, node_fields, node_from_fields, unpack
from shardkv.redis.data.stream import Stream
from shardkv.redis.data.structures import (
    CHANGED,
    COMPACT_BYTES_MIN,
    WRONG_TYPE,
    Effect,
    Hash,
    Set,
    SortedSet,
    Value,
    check_bytes,
)
from shardkv.util.text import shown

INLINE_BYTES_MAX: Final = 32 * KIB
"""A value whose compacted effects are larger than this is segmented."""
HEAD_BYTES_MAX: Final = 896 * KIB
"""Only a stream with very many consumers has a head of more than a few kilobytes."""
RESERVED_PREFIX: Final = (
    "ERR string value must not start with \\xc1redis1, a prefix reserved for other data types"
)
NON_STRING_PREFIXES: Final = (MARK, FILE_HEAD)
"""Prefixes of stored values that are not strings: other Redis types, and files."""
KINDS: Final = (Hash, Set, SortedSet, List, Stream)
_KIND_OF_VERB: Final[Mapping[str, type[Value]]] = {v: kind for kind in KINDS for v in kind.verbs}
_KIND_OF_NAME: Final[Mapping[bytes, type[Value]]] = {kind.kind: kind for kind in KINDS}


class CorruptValue(Value):
    """A value that starts with `MARK` but cannot be decoded, because another program changed it."""

    kind = b"unknown"

    def __init__(self) -> None:
        super().__init__()
        self.compact_at_bytes = VALUE_BYTES_MAX  # It is never compacted.

    def __len__(self) -> int:
        return 1

    def as_effects(self) -> Iterator[Effect]:
        raise ErrorReply(CHANGED)


class File(Value):
    """The head of a file. Commands see it as a key of a type of its own, and may delete it.

    It cannot be written: the store rejects that, because a file's chunks belong to one key.
    """

    kind = b"file"

    def __init__(self, data: bytes | None = None) -> None:
        super().__init__()
        self.data = data

    def __len__(self) -> int:
        return 1

    def as_effects(self) -> Iterator[Effect]:
        raise ErrorReply(WRONG_TYPE)


class Segment(Value):
    """A decoded segment, in the form in which read sets and caches hold values.

    Attributes:
        node: None if the segment is missing or malformed.
    """

    def __init__(self, data: bytes | None) -> None:
        super().__init__()
        self.data = data
        self.node = decode_segment(data)


def is_segmented(data: bytes | None) -> bool:
    """Return whether a stored value may have segments."""
    return data is not None and data.startswith((TREE_HEAD, LEGACY_HEAD))


def pack_effects(effects: Iterable[Effect]) -> bytes:
    return b"".join([msgpack.packb(effect) for effect in effects])


def unpack_effects(data: bytes) -> list[Effect]:
    """Decode the effects in a stored value. Raise `ValueError` if it is malformed."""
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=len(data), raw=False)
    unpacker.feed(memoryview(data)[len(MARK) :])
    effects = list(unpacker)
    if unpacker.tell() != len(data) - len(MARK) or set(map(type, effects)) != {tuple}:
        raise ValueError("data is not a valid sequence of effects")
    return effects


def encode_head(value: Value) -> bytes:
    """Encode a segmented value whose trees have been flushed. Raise `ErrorReply` if too long."""
    roots = [node_fields(tree.root) for tree in value.trees]
    fields = ("TREE", value.kind, value.home, value.owner, roots, list(value.metadata()))
    data: bytes = MARK + msgpack.packb(fields)
    if len(data) > HEAD_BYTES_MAX:
        raise ErrorReply(
            f"ERR value too long: its index and consumer groups exceed {HEAD_BYTES_MAX} bytes"
        )
    return data


def decode_value(data: bytes) -> Any:
    """Decode a stored value into bytes for a string, or a `Value` for any other type."""
    if not data.startswith(MARK):
        return File(data) if data.startswith(FILE_HEAD) else data
    try:
        value = _decode_collection(data)
        # Commits write and delete the home, so it must not be a key that holds other data.
        if value.home and parse_segment_key(value.home) != (value.home, None):
            raise ValueError("invalid home")
    except DECODE_ERRORS:
        value = CorruptValue()
    value.data = data
    return value


def _decode_collection(data: bytes) -> Value:
    if data.startswith(LEGACY_HEAD):
        return legacy_lists.decode_list(unpack_effects(data))
    if data.startswith(TREE_HEAD):
        _, kind, home, owner, roots, effects = unpack(data)
        check_bytes((home, owner))
        if not home or any(verb not in ("LENDS", *Stream.metadata_verbs) for verb, *_ in effects):
            raise ValueError("invalid head")
        value = _KIND_OF_NAME[kind]()
        value.move_to_segments(home, owner)
        for tree, root in zip(value.trees, roots, strict=True):
            tree.root = node_from_fields(root)
    else:
        effects = unpack_effects(data)
        value = _KIND_OF_VERB[effects[0][0]]()
    for verb, *args in effects:
        value.verbs[verb](value, args)
    return value


def string_write(
    name: bytes, before: bytes | None, text: bytes, version: int | None, ttl: float | Keep | None
) -> TxnWrite:
    """Return the write that replaces `before` with a string if the key has this version.

    Args:
        before: The stored bytes, or None if the key does not exist or was not read.
        version: The required version, or None for any version.

    Raises:
        ErrorReply: The string starts with `MARK`.
    """
    if text == before:  # Only the TTL or the version changes.
        return Append(name, b"", version, ttl)
    if text.startswith(MARK):
        raise ErrorReply(RESERVED_PREFIX)
    return Put(name, text, version, ttl)


def inline_write(
    name: bytes, before: bytes | None, value: Value, version: int | None, ttl: float | Keep | None
) -> TxnWrite | None:
    """Return a write that appends a small value's effects or compacts it, as `string_write` does.

    The choice is reevaluated only when the value has grown enough to affect it, or has lost half of
    its members. The result is None if the value must be segmented instead.
    """
    if len(value) > INLINE_BYTES_MAX:
        return None
    appended = None if before is None or value.data is not before else pack_effects(value.effects)
    length = len(before or b"") + len(appended or b"")
    is_due = length > value.compact_at_bytes or len(value) < value.compact_below
    if appended is not None and not is_due:
        return Append(name, appended, version, ttl)
    compacted = MARK + pack_effects(value.as_effects())
    if len(compacted) > INLINE_BYTES_MAX:
        return None
    threshold = len(compacted) + min(len(compacted), INLINE_BYTES_MAX // 2) + COMPACT_BYTES_MIN
    value.compact_below = len(value) // 2
    if appended is None or length > threshold:
        value.compact_at_bytes = min(threshold, INLINE_BYTES_MAX)
        return Put(name, compacted, version, ttl)
    value.compact_at_bytes = min(threshold, length + INLINE_BYTES_MAX - len(compacted))
    return Append(name, appended, version, ttl)


def type_of(value: Any) -> bytes:
    """Return the name that `TYPE` reports for a decoded value."""
    return value.kind if isinstance(value, Value) else b"string"


def describe_value(data: bytes) -> list[str] | None:
    """Describe a stored value, or return None for a string or a corrupt value.

    A small value is described by its effects, as command lines.
    """
    value = decode_value(data)
    if not isinstance(value, KINDS):
        return None
    if value.home:
        return [
            f"({value.kind.decode()} of {len(value)} elements in {_format_argument(value.home)}/)"
        ]
    return [" ".join(map(_format_argument, effect)) for effect in unpack_effects(data)]


def _format_argument(arg: Any) -> str:
    """Format an argument, quoting it if it would otherwise be read as several."""
    if isinstance(arg, float):
        return repr(arg).removesuffix(".0")
    if not isinstance(arg, bytes):
        return str(arg)
    text = shown(arg, len(arg))
    if text and not set(text) & set(" '\""):
        return text
    return '"' + text.replace('"', '\\"') + '"'
