"""String commands. Each function takes the `Rows` and the arguments after the command name."""

from decimal import Decimal, InvalidOperation, localcontext
from typing import Final

from shardkv.common.limits import INTEGER_MAX, TTL_SECONDS_MAX, VALUE_BYTES_MAX
from shardkv.common.types import KEEP, Keep
from shardkv.protocol.redis_segments import MARK
from shardkv.redis.commands.arguments import (
    NOT_A_FLOAT,
    SYNTAX,
    Args,
    parse_at_least,
    parse_integer,
    parse_options,
)
from shardkv.redis.data.replies import OK, ErrorReply, Reply
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.values import RESERVED_PREFIX

UNITS: Final = (b"EX", b"PX", b"EXAT", b"PXAT")
_SET_OPTIONS: Final = {b"NX": 0, b"XX": 0, b"GET": 0, b"KEEPTTL": 0, **dict.fromkeys(UNITS, 1)}
_LCS_OPTIONS: Final = {b"LEN": 0, b"IDX": 0, b"WITHMATCHLEN": 0, b"MINMATCHLEN": 1}
DIGITS_MAX: Final = 310
"""Maximum decimal exponent of a float, which covers the range of a double."""
ROUNDING_SECONDS: Final = 0.0001
"""More than the error of a float that holds seconds since the epoch."""
LCS_STEPS_MAX: Final = 1_000_000
"""Limit on the product of the two lengths, plus per-row overhead: a few tenths of a second."""


def checked_value(value: bytes) -> bytes:
    """Return the value, after checking its size and that it lacks the reserved prefix."""
    check_size(len(value))
    if value.startswith(MARK):
        raise ErrorReply(RESERVED_PREFIX)
    return value


def check_size(length: int) -> None:
    if length > VALUE_BYTES_MAX:
        raise ErrorReply(
            f"ERR string exceeds maximum allowed size: {length} bytes, more than {VALUE_BYTES_MAX}"
        )


def parse_expiry(unit: bytes, text: bytes, now: float, command: str) -> float:
    """Parse an expiration argument into seconds since the epoch.

    Args:
        unit: EX or PX for a time relative to `now`; EXAT or PXAT for an absolute time.

    Raises:
        ErrorReply: The argument is not a positive integer, or is too large.
    """
    count = parse_integer(text)
    if count <= 0:
        raise ErrorReply(f"ERR invalid expire time in '{command}' command")
    return expiry_time(unit, count, now, command)


def expiry_time(unit: bytes, count: int, now: float, command: str) -> float:
    """Convert an expiration to seconds since the epoch. `count` may be zero or negative."""
    ms = count * 1000 if unit in (b"EX", b"EXAT") else count
    since = now * 1000 if unit in (b"EX", b"PX") else 0.0
    if not -INTEGER_MAX <= ms <= INTEGER_MAX - since:
        raise ErrorReply(f"ERR invalid expire time in '{command}' command")
    expires_at = now + ms / 1000 if since else ms / 1000
    if expires_at > now + TTL_SECONDS_MAX:
        raise ErrorReply(
            f"ERR invalid expire time in '{command}' command: a TTL is limited to "
            f"{TTL_SECONDS_MAX:.0f} seconds (ten years); set none to keep the key"
        )
    return min(expires_at, now + TTL_SECONDS_MAX - ROUNDING_SECONDS)


def get(rows: Rows, args: Args) -> Reply:
    return rows.get_string(args[0])


def set_(rows: Rows, args: Args) -> Reply:
    key, value, *words = args
    given = dict(parse_options(words, _SET_OPTIONS))
    unit, *more = [word for word in given if word in UNITS or word == b"KEEPTTL"] or [b""]
    only_new, only_old, wants_old = b"NX" in given, b"XX" in given, b"GET" in given
    if more or (only_new and only_old):
        raise ErrorReply(SYNTAX)
    expires_at: float | Keep | None = KEEP if unit else None
    if unit in UNITS:
        expires_at = parse_expiry(unit, given[unit][0], rows.now, "set")
    old = rows.get_string(key) if wants_old else None
    if (only_new and rows.get(key) is not None) or (only_old and rows.get(key) is None):
        return old
    rows.put(key, checked_value(value), expires_at)
    return old if wants_old else OK


def setnx(rows: Rows, args: Args) -> Reply:
    if rows.get(args[0]) is not None:
        return 0
    rows.put(args[0], checked_value(args[1]))
    return 1


def setex(rows: Rows, args: Args, unit: bytes, name: str) -> Reply:
    rows.put(args[0], checked_value(args[2]), parse_expiry(unit, args[1], rows.now, name))
    return OK


def mset(rows: Rows, args: Args) -> Reply:
    if len(args) % 2:
        raise ErrorReply("ERR wrong number of arguments for 'mset' command")
    # Validate all values before writing any.
    values = [checked_value(value) for value in args[1::2]]
    for key, value in zip(args[::2], values, strict=True):
        rows.put(key, value)
    return OK


def msetnx(rows: Rows, args: Args) -> Reply:
    if len(args) % 2:
        raise ErrorReply("ERR wrong number of arguments for 'msetnx' command")
    if any(rows.get(key) is not None for key in args[::2]):
        return 0
    mset(rows, args)
    return 1


def mget(rows: Rows, args: Args) -> Reply:
    found = [rows.get(key) for key in args]
    return [each.value if each and type(each.value) is bytes else None for each in found]


def getset(rows: Rows, args: Args) -> Reply:
    old = rows.get_string(args[0])
    rows.put(args[0], checked_value(args[1]))
    return old


def getdel(rows: Rows, args: Args) -> Reply:
    old = rows.get_string(args[0])
    rows.delete(args[0])
    return old


def getex(rows: Rows, args: Args) -> Reply:
    key, *words = args
    unit = words[0].upper() if words else b""
    if len(words) != (2 if unit in UNITS else unit == b"PERSIST"):
        raise ErrorReply(SYNTAX)
    old = rows.get_string(key)
    if old is not None and unit:
        rows.put(
            key, old, parse_expiry(unit, words[1], rows.now, "getex") if unit in UNITS else None
        )
    return old


def append(rows: Rows, args: Args) -> Reply:
    value = checked_value((rows.get_string(args[0]) or b"") + args[1])
    rows.put(args[0], value, KEEP)
    return len(value)


def strlen(rows: Rows, args: Args) -> Reply:
    return len(rows.get_string(args[0]) or b"")


def getrange(rows: Rows, args: Args) -> Reply:
    first, last = parse_integer(args[1]), parse_integer(args[2])
    value = rows.get_string(args[0]) or b""
    start, stop = clamp_range(first, last, len(value))
    return value[start:stop]


def clamp_range(first: int, last: int, size: int) -> tuple[int, int]:
    """Convert an inclusive Redis range to `[first, end)`. Negative indexes count from the end."""
    if first < 0 and last < 0 and first > last:
        return 0, 0
    first = max(first + size, 0) if first < 0 else first
    last = max(last + size, 0) if last < 0 else last
    return first, max(min(last + 1, size), first)


def setrange(rows: Rows, args: Args) -> Reply:
    key, part = args[0], args[2]
    offset = parse_at_least(args[1], 0, "ERR offset is out of range")
    value = rows.get_string(key) or b""
    if not part:
        return len(value)
    check_size(offset + len(part))
    value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
    rows.put(key, value, KEEP)
    return len(value)


def increment(rows: Rows, args: Args, sign: int = 1) -> Reply:
    """Run `INCR` or `INCRBY`, or with a `sign` of -1, `DECR` or `DECRBY`."""
    key, *words = args
    number = sign * parse_integer(words[0]) if words else sign
    if number > INTEGER_MAX:
        raise ErrorReply("ERR decrement would overflow")
    text = rows.get_string(key)
    total = (0 if text is None else parse_integer(text)) + number
    if not -INTEGER_MAX - 1 <= total <= INTEGER_MAX:
        raise ErrorReply("ERR increment or decrement would overflow")
    rows.put(key, b"%d" % total, KEEP)
    return total


def incrbyfloat(rows: Rows, args: Args) -> Reply:
    old = rows.get_string(args[0])
    amount = parse_decimal(args[1])
    value = b"0" if old is None else old
    text = add_decimals(parse_decimal(value), amount)
    rows.put(args[0], text, KEEP)
    return text


def parse_decimal(text: bytes, error: str = NOT_A_FLOAT) -> Decimal:
    """Parse a decimal number.

    Raises:
        ErrorReply: With the text `error`, if the number is invalid or outside the range of a
            double.
    """
    try:
        value = Decimal(text.decode("ascii"))
    except InvalidOperation, UnicodeDecodeError:
        raise ErrorReply(error) from None
    if text != text.strip() or b"_" in text or value.is_nan():
        raise ErrorReply(error)
    if value and value.is_finite() and abs(value.adjusted()) > DIGITS_MAX:
        raise ErrorReply(error)
    return value


def add_decimals(one: Decimal, other: Decimal) -> bytes:
    """Return the sum, formatted as Redis does with at most 17 decimal places."""
    if not (one.is_finite() and other.is_finite()):
        raise ErrorReply("ERR increment would produce NaN or Infinity")
    with localcontext() as context:
        context.prec = 2 * DIGITS_MAX
        total = (one + other).quantize(Decimal("1e-17"))
    text = f"{total:f}".rstrip("0").rstrip(".")
    return b"0" if text == "-0" else text.encode()


def lcs(rows: Rows, args: Args) -> Reply:
    flags, min_length = set(), 0
    for word, operands in parse_options(args[2:], _LCS_OPTIONS):
        flags.add(word)
        if word == b"MINMATCHLEN":
            min_length = max(parse_integer(operands[0]), 0)
    wants_length, wants_indexes = b"LEN" in flags, b"IDX" in flags
    if wants_length and wants_indexes:
        raise ErrorReply("ERR If you want both the length and indexes, please just use IDX.")
    values = [b"" if row is None else row.value for row in map(rows.get, args[:2])]
    if any(type(value) is not bytes for value in values):
        raise ErrorReply("ERR The specified keys must contain string values")
    if len(values[0]) * (len(values[1]) + 8) > LCS_STEPS_MAX:
        raise ErrorReply(
            f"ERR the values are too long for LCS: {len(values[0])} and {len(values[1])} bytes"
        )
    matches, common = _longest_common(*values)
    if wants_length:
        return len(common)
    if not wants_indexes:
        return common
    shown: list[Reply] = [
        [[a, a + length - 1], [b, b + length - 1], *([length] if b"WITHMATCHLEN" in flags else [])]
        for a, b, length in matches
        if length >= min_length
    ]
    return {b"matches": shown, b"len": len(common)}


def _longest_common(one: bytes, other: bytes) -> tuple[list[tuple[int, int, int]], bytes]:
    """Return the matching ranges, last first, and the longest common subsequence.

    Each range is `(offset in one, offset in other, length)`.
    """
    table = [[0] * (len(other) + 1)]
    for byte in one:
        above, row = table[-1], [0]
        for at, other_byte in enumerate(other):
            row.append(above[at] + 1 if byte == other_byte else max(above[at + 1], row[at]))
        table.append(row)
    matches: list[tuple[int, int, int]] = []
    common = bytearray()
    i, j = len(one), len(other)
    while i and j:
        if one[i - 1] == other[j - 1]:
            i, j = i - 1, j - 1
            common.append(one[i])
            if matches and matches[-1][:2] == (i + 1, j + 1):
                matches[-1] = (i, j, matches[-1][2] + 1)
            else:
                matches.append((i, j, 1))
        elif table[i - 1][j] > table[i][j - 1]:
            i -= 1
        else:
            j -= 1
    common.reverse()
    return matches, bytes(common)
