"""Bitmap and bitfield commands. Bit 0 is the most significant bit of the first byte."""

from collections.abc import Callable
from functools import reduce
from operator import and_, or_, xor
from typing import Final

from shardkv.common.types import KEEP
from shardkv.redis.commands.arguments import SYNTAX, Args, check_steps, parse_integer, parse_options
from shardkv.redis.commands.strings import check_size, clamp_range
from shardkv.redis.data.replies import ErrorReply, Reply
from shardkv.redis.data.rows import Rows

BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
BAD_TYPE: Final = (
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 "
    "is."
)
REDIS_BITS_MAX: Final = 2**32
FIELDS_MAX: Final = 4_096
"""Maximum number of fields in one `BITFIELD`, which takes a few milliseconds."""


def parse_offset(text: bytes, width: int = 1, *, allows_field_index: bool = False) -> int:
    """Parse a bit offset. With `allows_field_index`, `#3` means the fourth field of this width."""
    if allows_field_index and text[:1] == b"#":
        offset = parse_integer(text[1:], BAD_OFFSET) * width
    else:
        offset = parse_integer(text, BAD_OFFSET)
    if not 0 <= offset < REDIS_BITS_MAX:
        raise ErrorReply(BAD_OFFSET)
    return offset


def getbit(rows: Rows, args: Args) -> Reply:
    offset = parse_offset(args[1])
    value = rows.get_string(args[0]) or b""
    return value[offset // 8] >> (7 - offset % 8) & 1 if offset // 8 < len(value) else 0


def setbit(rows: Rows, args: Args) -> Reply:
    offset = parse_offset(args[1])
    if args[2] not in (b"0", b"1"):
        raise ErrorReply("ERR bit is not an integer or out of range")
    bits = _Bits(rows.get_string(args[0]) or b"")
    old = bits.set(offset, 1, int(args[2]))
    rows.put(args[0], bits.value, KEEP)
    return old


def bitcount(rows: Rows, args: Args) -> Reply:
    value = rows.get_string(args[0])
    if value is None or len(args) == 1:
        return int.from_bytes(value or b"").bit_count()
    if len(args) not in (3, 4):
        raise ErrorReply(SYNTAX)
    first, last = parse_integer(args[1]), parse_integer(args[2])
    by_bit = _is_bit_unit(args[3:])
    first, end = clamp_range(first, last, len(value) * (8 if by_bit else 1))
    return _extract_bits(value, first, end, by_bit).bit_count()


def bitpos(rows: Rows, args: Args) -> Reply:
    if args[1] not in (b"0", b"1"):
        parse_integer(args[1])
        raise ErrorReply("ERR The bit argument must be 1 or 0.")
    wanted = int(args[1])
    value = rows.get_string(args[0])
    if value is None:
        return -1 if wanted else 0
    if len(args) > 5:
        raise ErrorReply(SYNTAX)
    bounds = [parse_integer(text) for text in args[2:4]]
    by_bit = _is_bit_unit(args[4:])
    unit = 1 if by_bit else 8
    size = len(value) * 8 // unit
    from_ = bounds[0] if bounds else 0
    to = bounds[1] if len(bounds) > 1 else -1
    # Unlike BITCOUNT, Redis clamps a negative end before it checks for a reversed range.
    first, end = clamp_range(from_, max(to, -size), size)
    if first >= end:
        return -1
    width = (end - first) * unit
    found = _extract_bits(value, first, end, by_bit)
    if not wanted:
        found ^= (1 << width) - 1
    if found:
        return first * unit + width - found.bit_length()
    # The value is implicitly padded with zeros.
    return -1 if wanted or len(bounds) == 2 else len(value) * 8


def _is_bit_unit(words: Args) -> bool:
    if not words:
        return False
    if words[0].upper() not in (b"BIT", b"BYTE"):
        raise ErrorReply(SYNTAX)
    return words[0].upper() == b"BIT"


def _extract_bits(value: bytes, first: int, end: int, by_bit: bool) -> int:
    """Return the bits (or, unless `by_bit`, the bytes) in `[first, end)` as an integer."""
    if first >= end:
        return 0
    if not by_bit:
        return int.from_bytes(value[first:end])
    whole = int.from_bytes(value[first // 8 : (end + 7) // 8])
    return whole >> -end % 8 & (1 << (end - first)) - 1


def bitop(rows: Rows, args: Args) -> Reply:
    word, target, *keys = args
    operations: dict[bytes, Callable[[int, int], int]] = {b"AND": and_, b"OR": or_, b"XOR": xor}
    is_not = word.upper() == b"NOT"
    if not is_not and word.upper() not in operations:
        raise ErrorReply(SYNTAX)
    if is_not and len(keys) != 1:
        raise ErrorReply("ERR BITOP NOT must be called with a single source key.")
    values = [rows.get_string(key) or b"" for key in keys]
    size = max(map(len, values))
    check_steps(size * len(values) // 64)
    numbers = (int.from_bytes(value.ljust(size, b"\0")) for value in values)
    if is_not:
        result = next(numbers) ^ ((1 << 8 * size) - 1)
    else:
        result = reduce(operations[word.upper()], numbers)
    if size:
        rows.put(target, result.to_bytes(size))
    else:
        rows.delete(target)
    return size


def bitfield(rows: Rows, args: Args, may_write: bool = True) -> Reply:
    steps = _parse_subcommands(args[1:])
    if not may_write and any(word != b"GET" for word, *_ in steps):
        raise ErrorReply("ERR BITFIELD_RO only supports the GET subcommand")
    bits = _Bits(rows.get_string(args[0]) or b"")
    for word, _, width, offset, _, _ in steps:
        if word != b"GET":  # Extend the value even if the operation overflows.
            bits.set(offset, width, bits.get(offset, width))
    replies = [_apply_subcommand(bits, *step) for step in steps]
    if bits.is_changed:
        rows.put(args[0], bits.value, KEEP)
    return replies


def _parse_subcommands(words: Args) -> list[tuple[bytes, bool, int, int, int, bytes]]:
    """Parse subcommands into `(operation, signed, width, offset, operand, overflow mode)`."""
    steps = []
    overflow = b"WRAP"
    known = {b"OVERFLOW": 1, b"GET": 2, b"SET": 3, b"INCRBY": 3}
    for word, operands in parse_options(words, known):
        if word == b"OVERFLOW":
            overflow = operands[0].upper()
            if overflow not in (b"WRAP", b"SAT", b"FAIL"):
                raise ErrorReply("ERR Invalid OVERFLOW type specified")
            continue
        signed, width = _parse_field_type(operands[0])
        offset = parse_offset(operands[1], width, allows_field_index=True)
        number = 0 if word == b"GET" else parse_integer(operands[2])
        steps.append((word, signed, width, offset, number, overflow))
    if len(steps) > FIELDS_MAX:
        raise ErrorReply(f"ERR BITFIELD is limited to {FIELDS_MAX} fields, got {len(steps)}")
    return steps


def _parse_field_type(text: bytes) -> tuple[bool, int]:
    sign, digits = text[:1], text[1:]
    width = int(digits) if digits.isdigit() and len(digits) < 3 else 0
    if sign not in (b"i", b"u") or not 1 <= width <= (64 if sign == b"i" else 63):
        raise ErrorReply(BAD_TYPE)
    return sign == b"i", width


def _apply_subcommand(
    bits: "_Bits", word: bytes, signed: bool, width: int, offset: int, number: int, overflow: bytes
) -> int | None:
    old = bits.get(offset, width)
    if signed and old >> (width - 1):
        old -= 1 << width
    if word == b"GET":
        return old
    if word == b"INCRBY":
        wanted = old + number
    elif signed:
        wanted = number
    else:
        wanted = number % 2**64
    low, high = (-(1 << width - 1), (1 << width - 1) - 1) if signed else (0, (1 << width) - 1)
    if not low <= wanted <= high:
        if overflow == b"FAIL":
            return None
        if overflow == b"SAT":
            wanted = low if wanted < low else high
    wanted &= (1 << width) - 1
    bits.set(offset, width, wanted)
    if word == b"SET":
        return old
    return wanted - (1 << width) if signed and wanted >> (width - 1) else wanted


class _Bits:
    """A mutable bit array. Each operation touches at most 9 bytes."""

    def __init__(self, value: bytes) -> None:
        self._bytes = bytearray(value)
        self.is_changed = False

    @property
    def value(self) -> bytes:
        return bytes(self._bytes)

    def get(self, offset: int, width: int) -> int:
        first, end = offset // 8, (offset + width + 7) // 8
        part = int.from_bytes(self._bytes[first:end].ljust(end - first, b"\0"))
        return part >> -(offset + width) % 8 & (1 << width) - 1

    def set(self, offset: int, width: int, number: int) -> int:
        """Set a field and return its previous value."""
        first, end = offset // 8, (offset + width + 7) // 8
        check_size(end)
        if len(self._bytes) < end:
            self._bytes.extend(bytes(end - len(self._bytes)))
            self.is_changed = True
        old = self.get(offset, width)
        if old != number:
            shift = -(offset + width) % 8
            part = int.from_bytes(self._bytes[first:end]) ^ (old ^ number) << shift
            self._bytes[first:end] = part.to_bytes(end - first)
            self.is_changed = True
        return old
