"""Decode Huffman-coded HTTP/2 header strings (RFC 7541, section 5.2). Proxies send them."""

from functools import cache
from typing import Final

_CODE_BITS: Final = (
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
     6, 10, 10, 12, 13,  6,  8, 11, 10, 10,  8, 11,  8,  6,  6,  6,
     5,  5,  5,  6,  6,  6,  6,  6,  6,  6,  7,  8, 15,  6, 12, 10,
    13,  6,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,
     7,  7,  7,  7,  7,  7,  7,  7,  8,  7,  8, 13, 19, 13, 14,  6,
    15,  5,  6,  5,  6,  5,  6,  6,  6,  5,  7,  7,  6,  6,  6,  5,
     6,  7,  6,  5,  5,  6,  7,  7,  7,  7,  7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
)  # fmt: skip
"""The code length of each byte value (appendix B), which determines the canonical code."""


def decode(data: bytes) -> bytes:
    """Return the decoded string. Raises ValueError if `data` is not validly coded."""
    symbols = _symbols()
    decoded = bytearray()
    code = ""
    for bit in "".join(f"{byte:08b}" for byte in data):
        code += bit
        if code in symbols:
            decoded.append(symbols[code])
            code = ""
    if len(code) > 7 or "0" in code:  # Padding is at most seven 1 bits.
        raise ValueError("invalid Huffman code in a header")
    return bytes(decoded)


@cache
def _symbols() -> dict[str, int]:
    """Map each code, as a string of binary digits, to its byte value."""
    symbols = {}
    code = 0
    previous_bits = 0
    for bits, symbol in sorted((bits, symbol) for symbol, bits in enumerate(_CODE_BITS)):
        code <<= bits - previous_bits
        symbols[f"{code:0{bits}b}"] = symbol
        code, previous_bits = code + 1, bits
    return symbols
