"""HyperLogLog commands, which estimate the number of distinct elements.

The value is a string in Redis's format, so it can be copied to and from Redis. It has a header and
16,384 registers of 6 bits. While most registers are 0, they are run-length encoded (the sparse
representation).
"""

import math
from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Final

from shardkv.common.types import KEEP
from shardkv.redis.commands.arguments import Args, check_steps
from shardkv.redis.data.replies import OK, ErrorReply, Reply
from shardkv.redis.data.rows import Rows

REGISTERS: Final = 1 << 14
HEAD_BYTES: Final = 16
DENSE_BYTES: Final = HEAD_BYTES + REGISTERS * 6 // 8
SPARSE_BYTES_MAX: Final = 3000
SPARSE_REGISTER_MAX: Final = 32
RANK_BITS: Final = 64 - 14
NOT_COUNTED: Final = b"\0\0\0\0\0\0\0\x80"
"""Header field that marks Redis's cached cardinality as invalid."""
SEED: Final = 0xADC83B19
MULTIPLIER: Final = 0xC6A4A7935BD1E995
MASK: Final = 2**64 - 1

NOT_A_HYPERLOGLOG: Final = "WRONGTYPE Key is not a valid HyperLogLog string value."
CORRUPT: Final = "INVALIDOBJ Corrupted HLL object detected"


def pfadd(rows: Rows, args: Args) -> Reply:
    key, *elements = args
    check_steps(sum(map(len, elements)) // 2)
    old = _read_hyperloglog(rows, key)
    registers = bytearray(REGISTERS) if old is None else _decode_registers(old)
    changed = old is None
    for element in elements:
        index, rank = _register_and_rank(element)
        if rank > registers[index]:
            registers[index] = rank
            changed = True
    if changed:
        rows.put(key, _encode_registers(registers, old is not None and _is_dense(old)), KEEP)
    return int(changed)


def pfcount(rows: Rows, args: Args) -> Reply:
    return _estimate_count(_merge_registers(rows, args)[0])


def pfmerge(rows: Rows, args: Args) -> Reply:
    registers, is_dense = _merge_registers(rows, args)
    rows.put(args[0], _encode_registers(registers, is_dense), KEEP)
    return OK


def _merge_registers(rows: Rows, keys: Sequence[bytes]) -> tuple[bytearray, bool]:
    """Return the maximum of each register across the keys, and whether any value is dense."""
    rows.prefetch(keys)
    found = [_read_hyperloglog(rows, key) for key in dict.fromkeys(keys)]
    values = [value for value in found if value is not None]
    if not values:
        return bytearray(REGISTERS), False
    check_steps(len(values) * REGISTERS // 4)
    decoded = [_decode_registers(value) for value in values]
    registers = decoded[0] if len(values) == 1 else bytearray(map(max, *decoded, strict=True))
    return registers, any(map(_is_dense, values))


def _read_hyperloglog(rows: Rows, key: bytes) -> bytes | None:
    value = rows.get_string(key)
    if value is not None and (
        value[:4] != b"HYLL"
        or len(value) < HEAD_BYTES
        or value[4] > 1
        or (_is_dense(value) and len(value) != DENSE_BYTES)
    ):
        raise ErrorReply(NOT_A_HYPERLOGLOG)
    return value


def _is_dense(value: bytes) -> bool:
    return value[4] == 0


def _decode_registers(value: bytes) -> bytearray:
    """Decode a value into one byte per register."""
    body = value[HEAD_BYTES:]
    registers = bytearray()
    if _is_dense(value):
        for at in range(0, len(body), 3):
            four = body[at] | body[at + 1] << 8 | body[at + 2] << 16
            registers += bytes((four & 63, four >> 6 & 63, four >> 12 & 63, four >> 18))
        return registers
    at = 0
    while at < len(body) and len(registers) <= REGISTERS:
        byte = body[at]
        if byte & 0x80:
            registers += bytes(((byte >> 2 & 31) + 1,)) * ((byte & 3) + 1)
        elif byte & 0x40:
            at += 1
            if at == len(body):
                break
            registers += bytes(((byte & 63) << 8 | body[at]) + 1)
        else:
            registers += bytes(byte + 1)
        at += 1
    if len(registers) != REGISTERS or at < len(body):
        raise ErrorReply(CORRUPT)
    return registers


def _encode_registers(registers: bytearray, is_dense: bool) -> bytes:
    if not is_dense and max(registers) <= SPARSE_REGISTER_MAX:
        runs = _encode_sparse(registers)
        if HEAD_BYTES + len(runs) <= SPARSE_BYTES_MAX:
            return b"HYLL\1\0\0\0" + NOT_COUNTED + runs
    packed = bytearray()
    for at in range(0, REGISTERS, 4):
        a, b, c, d = registers[at : at + 4]
        packed += (a | b << 6 | c << 12 | d << 18).to_bytes(3, "little")
    return b"HYLL\0\0\0\0" + NOT_COUNTED + packed


def _encode_sparse(registers: Iterable[int]) -> bytes:
    found = bytearray()
    for register, run in groupby(registers):
        left = len(list(run))
        if not register:
            if left > 64:
                found += (0x4000 | left - 1).to_bytes(2, "big")
            else:
                found.append(left - 1)
            continue
        while left:
            some = min(left, 4)
            found.append(0x80 | register - 1 << 2 | some - 1)
            left -= some
    return bytes(found)


def _register_and_rank(element: bytes) -> tuple[int, int]:
    """Return an element's register index, and 1 plus the trailing zeros of the remaining hash."""
    hashed = _murmur_hash(element)
    rest = hashed >> 14 | 1 << RANK_BITS
    return hashed & (REGISTERS - 1), (rest & -rest).bit_length()


def _murmur_hash(text: bytes) -> int:
    """Return the MurmurHash64A hash of `text`."""
    value = SEED ^ (len(text) * MULTIPLIER & MASK)
    whole = len(text) & ~7
    for at in range(0, whole, 8):
        part = int.from_bytes(text[at : at + 8], "little") * MULTIPLIER & MASK
        part = (part ^ part >> 47) * MULTIPLIER & MASK
        value = (value ^ part) * MULTIPLIER & MASK
    if whole < len(text):
        value = (value ^ int.from_bytes(text[whole:], "little")) * MULTIPLIER & MASK
    value = (value ^ value >> 47) * MULTIPLIER & MASK
    return value ^ value >> 47


def _estimate_count(registers: bytearray) -> int:
    """Estimate the number of distinct elements.

    This is algorithm 6 of O. Ertl, "New cardinality estimation algorithms for HyperLogLog
    sketches", 2017.
    """
    counts = [registers.count(rank) for rank in range(RANK_BITS + 2)]
    z = REGISTERS * _tau(1 - counts[RANK_BITS + 1] / REGISTERS)
    for count in reversed(counts[1 : RANK_BITS + 1]):
        z = (z + count) / 2
    z += REGISTERS * _sigma(counts[0] / REGISTERS)
    return round(REGISTERS * REGISTERS / (2 * math.log(2)) / z) if z < math.inf else 0


def _sigma(x: float) -> float:
    if x == 1:
        return math.inf
    y = 1.0
    total = x
    before = -1.0
    while total != before:
        x, before = x * x, total
        total += x * y
        y += y
    return total


def _tau(x: float) -> float:
    if x in (0.0, 1.0):
        return 0.0
    y = 1.0
    total = 1 - x
    before = -1.0
    while total != before:
        x, before = math.sqrt(x), total
        y /= 2
        total -= (1 - x) ** 2 * y
    return total / 3
