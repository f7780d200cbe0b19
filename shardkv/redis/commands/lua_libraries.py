"""The Lua libraries available to scripts: `cjson`, `cmsgpack`, `struct` and `bit`.

They operate on plain values: bytes, numbers, Booleans, `Opaque`, and tables as `Table`.
"""

import math
import operator
import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from encodings import utf_16_be  # A confined worker could not import it on first use.
from functools import reduce
from typing import Any, Final, Literal, NamedTuple

import msgpack

from shardkv.redis.commands.lua_arguments import (
    NUMBER,
    Arguments,
    Opaque,
    parse_number,
    to_number,
    type_name,
)

type Plain = Any
type Table = dict[Any, Any]
"""A Lua table as a dict. An array has consecutive keys starting at 1."""
type Function = Callable[[Arguments], Any]


@dataclass(frozen=True, slots=True, eq=False)
class BoxedKey:
    """A key of a `Table` that Python cannot hash, or would confuse with another such as 0 or 1."""

    value: Plain


NULL: Final = Opaque("userdata")
DEPTH_MAX: Final = 1000
"""Maximum nesting depth of a table that is passed into or out of the interpreter."""
MSGPACK_DEPTH_MAX: Final = 16
"""cmsgpack packs more deeply nested tables as nil."""
INDEX_MAX: Final = 2**31 - 1
"""cjson encodes a table with a larger key as an object."""
SPARSE_FROM: Final = 10
"""An array up to this length may have any number of gaps."""
SPARSE_RATIO: Final = 2
"""A longer array must have at least one item per this many positions."""


def as_key(value: Plain) -> Any:
    if value is None:
        raise ValueError("table index is nil")
    return value if type(value) in (bytes, int, float) else BoxedKey(value)


def as_array(table: Table) -> list[Plain] | None:
    """Return the table's items if it is an array without gaps, otherwise None."""
    if not all(key in table for key in range(1, len(table) + 1)):
        return None
    return [table[key] for key in range(1, len(table) + 1)]


def as_table(items: Sequence[Plain]) -> Table:
    return dict(enumerate(items, 1))


# JSON

_ESCAPED: Final = re.compile(rb'[\x00-\x1f"\\/\x7f]')
_SHORT: Final = {
    b'"': b'\\"', b"\\": b"\\\\", b"/": b"\\/", b"\b": b"\\b", b"\f": b"\\f", b"\n": b"\\n",
    b"\r": b"\\r", b"\t": b"\\t",
}  # fmt: skip


def json_encode(value: Plain) -> bytes:
    """Encode a value as JSON. Raise `ValueError` if it cannot be represented."""
    if isinstance(value, bytes):
        return b'"' + _ESCAPED.sub(_escape, value) + b'"'
    if value is None or value is NULL:
        return b"null"
    if isinstance(value, bool):
        return b"true" if value else b"false"
    if isinstance(value, int | float):
        return _json_number(value)
    if not isinstance(value, dict):
        raise ValueError(f"Cannot serialise {type_name(value)}: type not supported")
    keys = value.keys()
    if value and all(isinstance(key, int) and 0 < key <= INDEX_MAX for key in keys):
        longest = max(keys)
        if longest > SPARSE_FROM and longest > len(value) * SPARSE_RATIO:
            raise ValueError("Cannot serialise table: excessively sparse array")
        return b"[" + b",".join([json_encode(value.get(at + 1)) for at in range(longest)]) + b"]"
    return b"{" + b",".join([_json_key(k) + b":" + json_encode(v) for k, v in value.items()]) + b"}"


def _escape(found: re.Match[bytes]) -> bytes:
    return _SHORT.get(found[0]) or b"\\u%04x" % ord(found[0])


def _json_number(value: float) -> bytes:
    if not math.isfinite(value):
        raise ValueError("Cannot serialise number: must not be NaN or Inf")
    return b"%.14g" % value


def _json_key(key: Plain) -> bytes:
    if isinstance(key, bytes):
        return json_encode(key)
    if isinstance(key, BoxedKey):
        kind = type_name(key.value)
        raise ValueError(f"Cannot serialise {kind}: table key must be a number or string")
    return b'"' + _json_number(key) + b'"'


_TOKEN: Final = re.compile(
    rb'[ \t\r\n]*(?:"([^"\\]*+(?:\\.[^"\\]*+)*+)"|([][{}:,]|true|false|null|\Z)|(?!\.)((?i:%b))|())'
    % NUMBER.pattern,
    re.DOTALL,
)
"""Matches a string, a fixed token or the end, a number, or else nothing."""
_STRING, _FIXED, _NUMBER = 1, 2, 3
_CONSTANTS: Final = {b"true": True, b"false": False, b"null": NULL}
_TOKEN_NAMES: Final = {
    b"{": "T_OBJ_BEGIN", b"}": "T_OBJ_END", b"[": "T_ARR_BEGIN", b"]": "T_ARR_END", b":": "T_COLON",
    b",": "T_COMMA", b"true": "T_BOOLEAN", b"false": "T_BOOLEAN", b"null": "T_NULL", b"": "T_END",
}  # fmt: skip
_ESCAPE: Final = re.compile(rb"(?:\\u[0-9a-fA-F]{4})+|\\.", re.DOTALL)
_UNESCAPED: Final = {escape: char for char, escape in _SHORT.items()}


def json_decode(text: bytes) -> Plain:
    """Decode JSON as cjson does. Raise `ValueError` if it is invalid.

    Unlike the `json` module, cjson ends at a zero byte, accepts any other byte in a string, and
    accepts most numbers that C can parse.
    """
    if len(text) > 1 and 0 in text[:2]:
        raise ValueError("JSON parser does not support UTF-16 or UTF-32")
    tokens = _TOKEN.finditer(text.partition(b"\0")[0])
    value = _json_value(next(tokens), tokens)
    if (token := next(tokens))[_FIXED] != b"":
        raise _unexpected(token, "the end")
    return value


def _json_value(token: re.Match[bytes], tokens: Iterator[re.Match[bytes]], depth: int = 1) -> Plain:
    if token.lastindex == _STRING:
        return _ESCAPE.sub(_unescape, token[_STRING])
    if token.lastindex == _NUMBER:
        return parse_number(token[_NUMBER])
    if token[_FIXED] in _CONSTANTS:
        return _CONSTANTS[token[_FIXED]]
    if token[_FIXED] not in (b"[", b"{"):
        raise _unexpected(token, "value")
    if depth > DEPTH_MAX:
        at = token.end()
        raise ValueError(f"Found too many nested data structures ({depth}) at character {at}")
    is_object = token[_FIXED] == b"{"
    end = b"}" if is_object else b"]"
    found: Table = {}
    if (token := next(tokens))[_FIXED] == end:
        return found
    while True:
        key = len(found) + 1
        if is_object:
            if token.lastindex != _STRING:
                raise _unexpected(token, "object key string")
            key = _json_value(token, tokens)
            if (token := next(tokens))[_FIXED] != b":":
                raise _unexpected(token, "colon")
            token = next(tokens)
        found[key] = _json_value(token, tokens, depth + 1)
        if (token := next(tokens))[_FIXED] == end:
            return found
        if token[_FIXED] != b",":
            raise _unexpected(token, f"comma or {'object' if is_object else 'array'} end")
        token = next(tokens)


def _unescape(found: re.Match[bytes]) -> bytes:
    if found[0] in _UNESCAPED:
        return _UNESCAPED[found[0]]
    if len(found[0]) > 2:
        with suppress(UnicodeError):  # A surrogate lacks its other half.
            return utf_16_be.decode(bytes.fromhex(found[0].decode().replace("\\u", "")))[0].encode()
    raise ValueError("Expected value but found invalid escape code")


def _unexpected(token: re.Match[bytes], expected: str) -> ValueError:
    group = token.lastindex or 0
    kinds = {_STRING: "T_STRING", _NUMBER: "T_NUMBER", _FIXED: _TOKEN_NAMES.get(token[_FIXED])}
    found = kinds.get(group, "invalid token")
    at = token.start(group)
    if group != _STRING:
        at += 1
    return ValueError(f"Expected {expected} but found {found} at character {at}")


def _cjson_decode(args: Arguments) -> Plain:
    args.single()
    return json_decode(args.text(1))


# MessagePack


def msgpack_encode(args: Arguments) -> bytes:
    if not args.values:
        raise args.error(0, "MessagePack pack needs input.")
    packer = msgpack.Packer(use_bin_type=True, unicode_errors="surrogateescape")
    return b"".join([_msgpack(value, packer) for value in args.values])


def _msgpack(value: Plain, packer: Any) -> bytes:
    if isinstance(value, BoxedKey):
        value = value.value
    if isinstance(value, dict):
        items = as_array(value)
        if items is None:
            head = packer.pack_map_header(len(value))
            items = [each for pair in value.items() for each in pair]
        else:
            head = packer.pack_array_header(len(items))
        return b"".join([head, *[_msgpack(each, packer) for each in items]])
    if isinstance(value, float) and struct.unpack(">f", single := _pack_float32(value))[0] == value:
        return b"\xca" + single
    if isinstance(value, bytes):
        value = value.decode("utf-8", "surrogateescape")
    return bytes(packer.pack(None if isinstance(value, Opaque) else value))


def _pack_float32(number: float) -> bytes:
    """Return a number as a big-endian C float, which is infinite if it is too large."""
    try:
        return struct.pack(">f", number)
    except OverflowError:
        return struct.pack(">f", math.copysign(math.inf, number))


def msgpack_decode(data: bytes, count: int = 0, start: int = 0) -> tuple[Plain, ...]:
    """Decode up to `count` values from `start`, or all values if both are 0.

    Returns:
        The values. Unless both arguments are 0, the next offset (-1 at the end) precedes them.

    Raises:
        ValueError: The data is invalid.
    """
    if count < 0 or not 0 <= start <= len(data):
        raise ValueError(f"Invalid request to unpack with offset of {start} and limit of {count}.")
    unpacker = msgpack.Unpacker(
        max_buffer_size=len(data),
        raw=True,
        strict_map_key=False,
        object_pairs_hook=tuple,
        max_bin_len=0,  # cmsgpack predates the binary types.
    )
    unpacker.feed(data[start:])
    wants_all = not count and not start
    found: list[Plain] = []
    try:
        while start + unpacker.tell() < len(data) and (wants_all or len(found) < count):
            found.append(_msgpack_to_plain(unpacker.unpack()))
    except msgpack.OutOfData:
        raise ValueError("Missing bytes in input.") from None
    except msgpack.FormatError:
        raise ValueError("Bad data format in input.") from None
    end = start + unpacker.tell()
    if wants_all:
        return tuple(found)
    return (-1 if end == len(data) else end, *found)


def _msgpack_to_plain(value: Any) -> Plain:
    if isinstance(value, list):
        return as_table([_msgpack_to_plain(each) for each in value])
    if type(value) is tuple:
        return {as_key(_msgpack_to_plain(key)): _msgpack_to_plain(each) for key, each in value}
    if not isinstance(value, bytes | int | float | None):  # An extension type.
        raise ValueError("Bad data format in input.")
    return value - 2**64 if isinstance(value, int) and value >= 2**63 else value


# C structs

type Order = Literal["little", "big"]
_PART: Final = re.compile(rb"([iIc!])(\d{0,4})|([<>= bBhHlLTfdsx])")
_SIZES: Final = {"b": 1, "h": 2, "i": 4, "l": 8, "t": 8, "f": 4, "d": 8}
INTEGER_BYTES_MAX: Final = 32


class _FormatItem(NamedTuple):
    """One format character with its count, and the byte order and alignment in effect."""

    letter: str
    number: int | None
    order: Order
    align: int


def _parse_format(form: bytes) -> Iterator[_FormatItem]:
    order: Order = "little"
    align, at = 1, 0
    while at < len(form):
        found = _PART.match(form, at)
        if found is None:
            raise ValueError(f"invalid format option '{chr(form[at])}'")
        at = found.end()
        letter = (found[1] or found[3]).decode()
        count = int(found[2]) if found[2] else None
        if letter in "<>=":
            order = "big" if letter == ">" else "little"
        elif letter == "!":
            align = 8 if count is None else count
            if align.bit_count() != 1:
                raise ValueError(f"alignment {align} is not a power of 2")
        elif letter != " ":
            yield _FormatItem(letter, count, order, align)


def _item_size(letter: str, count: int | None) -> int:
    size = (count if letter in "iI" else None) or _SIZES[letter.lower()]
    if size > INTEGER_BYTES_MAX:
        raise ValueError(f"integral size {size} is larger than limit of {INTEGER_BYTES_MAX}")
    return size


def _padding(at: int, size: int, align: int) -> int:
    return -at % min(size, align)


def struct_pack(args: Arguments) -> bytes:
    position = 1
    packed = bytearray()
    for letter, count, order, align in _parse_format(args.text(1)):
        if letter == "x":
            packed.append(0)
            continue
        position += 1
        if letter in "sc":
            text = args.text(position)
            if letter == "c" and count != 0:
                text = text[: count or 1]
                if len(text) < (count or 1):
                    raise args.error(position, "string too short")
            packed += text + (b"\0" if letter == "s" else b"")
            continue
        size, number = _item_size(letter, count), args.number(position)
        packed += bytes(_padding(len(packed), size, align))
        if letter in "fd":
            raw = _pack_float32(number) if letter == "f" else struct.pack(">d", number)
            packed += raw if order == "big" else raw[::-1]
        else:
            packed += (int(number) % 256 ** min(size, 8)).to_bytes(size, order)
    return bytes(packed)


def struct_unpack(args: Arguments) -> tuple[Plain, ...]:
    """Return the unpacked values, followed by the position of the first unread byte."""
    form = args.text(1)
    data = args.text(2)
    at = int(args.number(3, 1)) - 1
    if at < 0:
        raise ValueError("offset must be 1 or greater")
    found: list[Plain] = []

    def take(size: int) -> bytes:
        nonlocal at
        if not 0 <= size <= len(data) - at:
            raise args.error(2, "data string too short")
        at += size
        return data[at - size : at]

    for letter, count, order, align in _parse_format(form):
        if letter == "x":
            take(1)
        elif letter == "s":
            end = data.find(b"\0", at)
            if end < 0:
                raise ValueError("unfinished string in data")
            found.append(take(end - at))
            take(1)
        elif letter == "c":
            length: float | None = count or 1
            if count == 0:
                length = to_number(found.pop()) if found else None
            if length is None:
                raise ValueError("format 'c0' needs a previous size")
            found.append(take(int(length)))
        else:
            size = _item_size(letter, count)
            take(_padding(at, size, align))
            raw = take(size)
            if letter in "fd":
                found += struct.unpack((">" if order == "big" else "<") + letter, raw)
            else:
                low = raw[-8:] if order == "big" else raw[:8]  # Integers have 64 bits in C.
                found.append(float(int.from_bytes(low, order, signed=letter.islower())))
    return (*found, at + 1)


def struct_size(form: bytes) -> int:
    at = 0
    for letter, count, _, align in _parse_format(form):
        if letter == "s" or (letter == "c" and count == 0):
            raise ValueError("variable-length format")
        if letter in "xc":
            at += count or 1
        else:
            size = _item_size(letter, count)
            at += _padding(at, size, align) + size
    return at


# Bit operations on 32-bit integers


def _signed(number: int) -> int:
    return (number + 2**31) % 2**32 - 2**31


def _uint32(args: Arguments, position: int) -> int:
    """Return an argument as an unsigned 32-bit integer, rounded as LuaBitOp does."""
    return int.from_bytes(struct.pack(">d", float(args.number(position)) + (2**52 + 2**51))[4:])


def _unary(function: Callable[[int], int]) -> Function:
    return lambda args: _signed(function(_uint32(args, 1)))


def _shift(function: Callable[[int, int], int]) -> Function:
    return lambda args: _signed(function(_uint32(args, 1), _uint32(args, 2) & 31))


def _variadic(function: Callable[[int, int], int]) -> Function:
    def over_all(args: Arguments) -> int:
        others = [_uint32(args, position) for position in range(2, len(args.values) + 1)]
        return _signed(reduce(function, others, _uint32(args, 1)))

    return over_all


def _hex(args: Arguments) -> bytes:
    digits = _signed(_uint32(args, 2)) if len(args.values) > 1 else 8
    text = (b"%08x" % _uint32(args, 1))[max(8 - abs(digits), 0) :]
    return text.upper() if digits < 0 else text


_BIT: Final[Mapping[str, Function]] = {
    "tobit": _unary(lambda a: a),
    "bnot": _unary(operator.invert),
    "band": _variadic(operator.and_),
    "bor": _variadic(operator.or_),
    "bxor": _variadic(operator.xor),
    "lshift": _shift(operator.lshift),
    "rshift": _shift(operator.rshift),
    "arshift": _shift(lambda a, n: _signed(a) >> n),
    "rol": _shift(lambda a, n: a << n | a >> (32 - n)),
    "ror": _shift(lambda a, n: a >> n | a << (32 - n)),
    "bswap": _unary(lambda a: int.from_bytes(a.to_bytes(4, "big"), "little")),
    "tohex": _hex,
}
_STRUCT: Final[Mapping[str, Function]] = {
    "pack": struct_pack,
    "unpack": struct_unpack,
    "size": lambda args: struct_size(args.text(1)),
}
_MSGPACK: Final[Mapping[str, Function]] = {
    "pack": msgpack_encode,
    "unpack": lambda args: msgpack_decode(args.text(1)),
    "unpack_limit": lambda args: msgpack_decode(
        args.text(1), int(args.number(2)), int(args.number(3, 0))
    ),
    "unpack_one": lambda args: msgpack_decode(args.text(1), 1, int(args.number(2, 0))),
}
LIBRARIES: Final[Mapping[str, Mapping[str, Function]]] = {
    "cjson": {"encode": lambda args: json_encode(args.single()), "decode": _cjson_decode},
    "cmsgpack": _MSGPACK,
    "struct": _STRUCT,
    "bit": _BIT,
}
"""The functions of each library. A tuple represents multiple return values."""
