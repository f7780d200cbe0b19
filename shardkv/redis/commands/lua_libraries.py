"""The Lua libraries available to scripts: `cjson`, `cmsgpack`, `struct` and `bit`.

They operate on plain values: bytes, numbers, Booleans, `NULL`, and tables as `Table`.
"""

import json
import math
import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, Literal, TypeAlias

import msgpack

Plain: TypeAlias = Any
Table: TypeAlias = dict[Any, Any]
"""A Lua table as a dict. An array has consecutive keys starting at 1."""


class Null:
    """The type of `cjson.null`."""


NULL: Final = Null()
SPARSE_FROM: Final = 10
"""An array up to this length may have any number of gaps."""
SPARSE_RATIO: Final = 2
"""A longer array must have at least one item per this many positions."""


def array(table: Table) -> list[Plain] | None:
    """Return the table's items if it is an array without gaps, otherwise None."""
    if not all(key in table for key in range(1, len(table) + 1)):
        return None
    return [table[key] for key in range(1, len(table) + 1)]


def table(items: Sequence[Plain]) -> Table:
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
        raise ValueError(f"Cannot serialise {value}: type not supported")
    keys = value.keys()
    if value and all(isinstance(key, int) and key > 0 for key in keys):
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
    if isinstance(key, bool) or not isinstance(key, int | float):
        raise ValueError("Cannot serialise table: table key must be a number or string")
    return b'"' + _json_number(key) + b'"'


def json_decode(text: bytes) -> Plain:
    """Decode JSON. Raise `ValueError` if it is invalid."""
    found = json.loads(text.decode("utf-8", "surrogateescape"), parse_int=float)
    return _from_python(found)


def _from_python(value: Any) -> Plain:
    if isinstance(value, str):
        return value.encode("utf-8", "surrogatepass" if _has_pair(value) else "surrogateescape")
    if isinstance(value, list):
        return table([_from_python(each) for each in value])
    if isinstance(value, dict):
        return {_from_python(key): _from_python(each) for key, each in value.items()}
    return NULL if value is None else value


def _has_pair(text: str) -> bool:
    """Return whether the text has a lone surrogate that only a JSON escape could produce."""
    return any("\ud800" <= char < "\udc80" or "\udcff" < char <= "\udfff" for char in text)


# MessagePack


def msgpack_encode(*values: Plain) -> bytes:
    packer = msgpack.Packer(use_bin_type=True, unicode_errors="surrogateescape")
    return b"".join([packer.pack(_to_python(value)) for value in values])


def _to_python(value: Plain) -> Any:
    if isinstance(value, bytes):
        return value.decode("utf-8", "surrogateescape")
    if isinstance(value, dict):
        items = array(value)
        if items is not None:
            return [_to_python(each) for each in items]
        return {_to_python(key): _to_python(each) for key, each in value.items()}
    return None if value is NULL else value


def msgpack_decode(data: bytes) -> tuple[Plain, ...]:
    """Decode all MessagePack values in `data`. Raise `ValueError` if it is invalid."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(data), raw=True, strict_map_key=False)
    unpacker.feed(data)
    found = tuple([_packed(value) for value in unpacker])
    if unpacker.tell() != len(data):
        raise ValueError("Missing bytes in input.")
    return found


def msgpack_some(data: bytes, count: int, start: int = 0) -> tuple[Plain, ...]:
    """Decode `count` values from `start`. Return the next offset (-1 at the end) and the values."""
    if count < 0 or not 0 <= start <= len(data):
        raise ValueError(f"Invalid request to unpack with offset of {start} and limit of {count}.")
    unpacker = msgpack.Unpacker(max_buffer_size=len(data), raw=True, strict_map_key=False)
    unpacker.feed(data[int(start) :])
    found = [_packed(value) for value in islice(unpacker, int(count))]
    end = int(start) + unpacker.tell()
    if len(found) < count and end != len(data):
        raise ValueError("Missing bytes in input.")
    return (-1 if end == len(data) else end, *found)


def _packed(value: Any) -> Plain:
    if isinstance(value, list):
        return table([_packed(each) for each in value])
    if isinstance(value, dict):
        return {key: _packed(each) for key, each in value.items()}
    return value


# C structs

Order: TypeAlias = Literal["little", "big"]
_PART: Final = re.compile(rb"([iIc!])(\d{0,4})|([<>= bBhHlLTfdsx])")
_SIZES: Final = {"b": 1, "h": 2, "i": 4, "l": 8, "t": 8, "f": 4, "d": 8}
INTEGER_BYTES_MAX: Final = 32


@dataclass(frozen=True, slots=True)
class _FormatItem:
    """One format character with its count, and the byte order and alignment in effect."""

    letter: str
    count: int | None
    order: Order
    align: int


def _parts(form: bytes) -> Iterator[_FormatItem]:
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
            align = count or 8
        elif letter != " ":
            yield _FormatItem(letter, count, order, align)


def _size(letter: str, count: int | None) -> int:
    size = (count if letter in "iI" else None) or _SIZES[letter.lower()]
    if size > INTEGER_BYTES_MAX:
        raise ValueError(f"integral size {size} is larger than limit of {INTEGER_BYTES_MAX}")
    return size


def _padding(at: int, size: int, align: int) -> int:
    return -at % min(size, align)


def struct_pack(form: bytes, *values: Plain) -> bytes:
    left = iter(values)
    packed = bytearray()
    try:
        for part in _parts(form):
            letter, count, order, align = part.letter, part.count, part.order, part.align
            if letter == "x":
                packed.append(0)
            elif letter in "sc":
                text = _text(next(left))
                if letter == "c" and count != 0:
                    text = text[: count or 1]
                    if len(text) < (count or 1):
                        raise ValueError("string too short")
                packed += text + (b"\0" if letter == "s" else b"")
            else:
                size = _size(letter, count)
                packed += bytes(_padding(len(packed), size, align))
                number = next(left)
                if letter in "fd":
                    packed += struct.pack((">" if order == "big" else "<") + letter, number)
                else:
                    whole = int(number) & (1 << 8 * size) - 1
                    packed += whole.to_bytes(size, order)
    except StopIteration:
        raise ValueError("too few values for this format") from None
    return bytes(packed)


def _text(value: Plain) -> bytes:
    return value if isinstance(value, bytes) else b"%.14g" % value


def struct_unpack(form: bytes, data: bytes, start: int = 1) -> tuple[Plain, ...]:
    """Return the unpacked values, followed by the position of the first unread byte."""
    at = int(start) - 1
    if at < 0:
        raise ValueError("offset must be 1 or greater")
    found: list[Plain] = []

    def take(size: int) -> bytes:
        nonlocal at
        if at + size > len(data):
            raise ValueError("data string too short")
        at += size
        return data[at - size : at]

    for part in _parts(form):
        letter, count, order, align = part.letter, part.count, part.order, part.align
        if letter == "x":
            take(1)
        elif letter == "s":
            end = data.find(b"\0", at)
            if end < 0:
                raise ValueError("unfinished string in data")
            found.append(take(end - at))
            take(1)
        elif letter == "c":
            if count == 0 and not (found and isinstance(found[-1], int | float)):
                raise ValueError("format 'c0' needs a previous size")
            found.append(take(int(found.pop()) if count == 0 else count or 1))
        else:
            size = _size(letter, count)
            take(_padding(at, size, align))
            raw = take(size)
            if letter in "fd":
                found += struct.unpack((">" if order == "big" else "<") + letter, raw)
            else:
                found.append(float(int.from_bytes(raw, order, signed=letter.islower())))
    return (*found, at + 1)


def struct_size(form: bytes) -> int:
    at = 0
    for part in _parts(form):
        letter, count, align = part.letter, part.count, part.align
        if letter == "s" or (letter == "c" and count == 0):
            raise ValueError("variable-length format")
        if letter in "xc":
            at += count or 1
        else:
            size = _size(letter, count)
            at += _padding(at, size, align) + size
    return at


# Bit operations on 32-bit integers


def _signed(number: int) -> int:
    return (number + 2**31) % 2**32 - 2**31


def _bits(function: Callable[..., int]) -> Callable[..., int]:
    """Wrap a function so that its arguments and result wrap around at 32 bits."""

    def applied(*given: float | bytes) -> int:
        # Numbers from ARGV are strings.
        numbers = [float(each) if isinstance(each, bytes) else each for each in given]
        if not numbers or not all(isinstance(n, int | float) and math.isfinite(n) for n in numbers):
            raise ValueError("number expected")
        return _signed(function(*[round(number) % 2**32 for number in numbers]))

    return applied


def _folded(function: Callable[[int, int], int]) -> Callable[..., int]:
    def over_all(first: int, *others: int) -> int:
        for each in others:
            first = function(first, each)
        return first

    return _bits(over_all)


def _hex(number: float, digits: float = 8) -> bytes:
    text = b"%08x" % (round(number) % 2**32)
    text = text[-min(abs(int(digits)), 8) :] if int(digits) else b""
    return text.upper() if digits < 0 else text


BIT: Final[Mapping[str, Callable[..., Any]]] = {
    "tobit": _bits(lambda a: a),
    "bnot": _bits(lambda a: ~a),
    "band": _folded(lambda a, b: a & b),
    "bor": _folded(lambda a, b: a | b),
    "bxor": _folded(lambda a, b: a ^ b),
    "lshift": _bits(lambda a, n: a << (n & 31)),
    "rshift": _bits(lambda a, n: a >> (n & 31)),
    "arshift": _bits(lambda a, n: _signed(a) >> (n & 31)),
    "rol": _bits(lambda a, n: a << (n & 31) | a >> (32 - (n & 31))),
    "ror": _bits(lambda a, n: a >> (n & 31) | a << (32 - (n & 31))),
    "bswap": _bits(lambda a: int.from_bytes(a.to_bytes(4, "big"), "little")),
    "tohex": _hex,
}
_STRUCT: Final[Mapping[str, Callable[..., Any]]] = {
    "pack": struct_pack,
    "unpack": struct_unpack,
    "size": struct_size,
}
_MSGPACK: Final[Mapping[str, Callable[..., Any]]] = {
    "pack": msgpack_encode,
    "unpack": msgpack_decode,
    "unpack_limit": msgpack_some,
    "unpack_one": lambda data, start=0: msgpack_some(data, 1, start),
}
LIBRARIES: Final[Mapping[str, Mapping[str, Callable[..., Any]]]] = {
    "cjson": {"encode": json_encode, "decode": json_decode},
    "cmsgpack": _MSGPACK,
    "struct": _STRUCT,
    "bit": BIT,
}
"""The functions of each library. A tuple represents multiple return values."""
