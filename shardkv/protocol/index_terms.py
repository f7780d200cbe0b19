"""Extraction: how a stored JSON value becomes the *terms* by which an index orders it.

**This is a stored format.** Every replica runs it when it applies a write, so the result must
depend only on the bytes, and never on the Python version, the recursion limit or the limit on the
digits of an integer. `tests/formats/index-terms-1.txt` pins it. The work is linear in the size of
the value.

A value is a *document* if it is a JSON object in UTF-8 that is nested at most `DEPTH_MAX` deep. Of
duplicate fields, the last one counts. A term starts with its type, ends with a zero byte, and
contains neither another zero byte nor `{`. Terms sort as their values do. These are the terms of an
index without definitions, from which `index_fields.py` derives the others:

=====  ==========================================================================================
`0`    null. So are a missing field, an array, an object, and a number that no float can hold
`1`    false
`2`    true
`3`    a number: the nearest float in hexadecimal and, from 2^53 on, the distance from that float.
       Integers and floats thus share one order, which is exact
`4`    text, by its UTF-8 bytes. An RFC 3339 timestamp is first converted to UTC with six decimals,
       and everything after `TEXT_BYTES_MAX` is replaced by a hash, which keeps only equality
=====  ==========================================================================================
"""

import json
import math
import re
from collections.abc import Sequence
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import accumulate
from struct import Struct
from typing import Any, Final

type Document = dict[str, Any]
"""A parsed JSON object. Its integers are still their digits, as bytes."""

DEPTH_MAX: Final = 64
TEXT_BYTES_MAX: Final = 256
END: Final = b"\0"
NULL: Final = b"0" + END
FALSE: Final = b"1" + END
TRUE: Final = b"2" + END
NUMBER: Final = b"3"
TEXT: Final = b"4"

_HASH_BYTES: Final = 16
_DIGITS_MAX: Final = 310
"""No float holds an integer with more characters, and Python can always convert this many."""
_EXACT_MAX: Final = 2.0**53
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1
_FLOAT: Final = Struct(">d")
_TIMESTAMP: Final = re.compile(
    r"\d{4}-\d\d-\d\dT(?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,9})?"
    r"(?:Z|[+-](?:[01]\d|2[0-3]):[0-5]\d)?",
    re.ASCII,
)
_NOT_STRUCTURE: Final = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_DEPTH_CHANGES: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_decode: Final = json.JSONDecoder(parse_int=str.encode).raw_decode


def parse(value: bytes | None) -> Document | None:
    """Return the document in a value, or None if it is not one."""
    if not value or not (value := value.strip(b" \t\r\n")).startswith(b"{"):
        return None
    if value.count(b"[") + value.count(b"{") > DEPTH_MAX and _depth(value) > DEPTH_MAX:
        return None  # Whether the parser overflows its stack would differ between replicas.
    try:
        document, end = _decode(text := value.decode())
    except ValueError:
        return None
    return document if end == len(text) else None


def _depth(value: bytes) -> int:
    """Return how deeply JSON is nested. For invalid JSON, this covers all that a parser reads."""
    unescaped = value.replace(b"\\\\", b"").replace(b'\\"', b"")
    outside_strings = unescaped.translate(_DEPTH_CHANGES, _NOT_STRUCTURE).split(b'"')[::2]
    return max(accumulate(memoryview(b"".join(outside_strings)).cast("b")))


def term_at(document: Document, path: Sequence[str]) -> bytes:
    """Return the term of a field, given the names that lead to it."""
    value: Any = document
    for name in path:
        value = value.get(name) if type(value) is dict else None
    return term_of(value)


def term_of(value: object) -> bytes:
    """Return the term of a JSON value."""
    if type(value) is bytes:
        return _number_term(int(value)) if len(value) <= _DIGITS_MAX else NULL
    if type(value) is str:
        if value[10:11] == "T" and _TIMESTAMP.fullmatch(value):
            value = _in_utc(value)
        return TEXT + encode_text(value.encode(errors="surrogatepass"))
    if type(value) is bool:
        return TRUE if value else FALSE
    if type(value) is int or type(value) is float:
        return _number_term(value)
    return NULL


def _number_term(number: Any) -> bytes:
    try:
        nearest = float(number) + 0.0  # The sum turns -0.0 into 0.0.
    except OverflowError:
        return NULL
    if not math.isfinite(nearest):
        return NULL
    bits = int.from_bytes(_FLOAT.pack(nearest))
    term = b"%b%016x" % (NUMBER, bits ^ (_ALL_BITS if bits & _SIGN else _SIGN))
    if abs(nearest) < _EXACT_MAX:
        return term + END
    gap = int(math.ulp(nearest))  # The distance is less than this, so the sum has a fixed width.
    return term + (b"%x" % (4 * gap + int(number) - int(nearest))).zfill(_hex_digits(gap)) + END


def _hex_digits(gap: int) -> int:
    return len(b"%x" % (5 * gap))


def _in_utc(text: str) -> str:
    try:
        when = datetime.fromisoformat(text)
        return (when.astimezone(UTC) if when.tzinfo else when).isoformat(timespec="microseconds")
    except ValueError, OverflowError:  # There is no such day.
        return text


def encode_text(data: bytes) -> bytes:
    """Return text or a key in the form that it has within an entry."""
    if len(data) > TEXT_BYTES_MAX:
        data = data[:TEXT_BYTES_MAX] + blake2b(data, digest_size=_HASH_BYTES).hexdigest().encode()
    return escape(data) + END


def before_hash(encoded: bytes) -> bytes | None:
    """Return the part of an encoded text that precedes its hash, or None if it has no hash."""
    if len(encoded) <= TEXT_BYTES_MAX:
        return None
    escapes = encoded.count(b"z") + encoded.replace(b"\1\1", b"\1").count(b"\1")
    return encoded[: -2 * _HASH_BYTES] if len(encoded) - escapes > TEXT_BYTES_MAX else None


def escape(data: bytes) -> bytes:
    """Remove zero bytes and `{`, but keep the order. A brace would start a hash tag."""
    data = data.replace(b"\1", b"\1\2").replace(b"\0", b"\1\1")
    return data.replace(b"z", b"z\3").replace(b"{", b"z\4")
