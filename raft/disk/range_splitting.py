"""Splits a range of keys into pieces of a bounded size, so that compacting one is quick (pure)."""

from collections.abc import Callable, Iterator
from typing import Final

KEY_BYTES: Final = 48
"""Only this many bytes of a key are looked at: no piece begins between two keys that share them."""


def split_range(
    lo: bytes, hi: bytes, size: Callable[[bytes, bytes], int], bytes_max: int
) -> Iterator[tuple[bytes, bytes]]:
    """Halve `[lo, hi)` until no piece holds more than `bytes_max`; give those that hold anything.

    Args:
        size: Tells about how many bytes the rows of a range take.
    """
    waiting = [(_number(lo), _number(hi))]
    while waiting:
        first, end = waiting.pop()
        held = size(_key(first), _key(end))
        if held > bytes_max and end - first > 1:
            middle = (first + end) // 2
            waiting += [(middle, end), (first, middle)]
        elif held:
            yield _key(first), _key(end)


def _number(key: bytes) -> int:
    return int.from_bytes(key[:KEY_BYTES].ljust(KEY_BYTES, b"\0"))


def _key(number: int) -> bytes:
    return number.to_bytes(KEY_BYTES).rstrip(b"\0")
