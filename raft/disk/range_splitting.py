"""Splits a key range into size-limited pieces that can each be compacted quickly."""

from collections.abc import Callable, Iterator
from typing import Final

KEY_BYTES: Final = 48
"""Number of leading key bytes considered. Keys that share them are never split apart."""


def split_range(
    lo: bytes, hi: bytes, size: Callable[[bytes, bytes], int], bytes_max: int
) -> Iterator[tuple[bytes, bytes]]:
    """Bisect `[lo, hi)` until no piece exceeds `bytes_max`, and yield the non-empty pieces.

    Args:
        size: Returns the approximate size of a range in bytes.
    """
    waiting = [(_key_to_int(lo), _key_to_int(hi))]
    while waiting:
        first, end = waiting.pop()
        range_bytes = size(_int_to_key(first), _int_to_key(end))
        if range_bytes > bytes_max and end - first > 1:
            middle = (first + end) // 2
            waiting += [(middle, end), (first, middle)]
        elif range_bytes:
            yield _int_to_key(first), _int_to_key(end)


def _key_to_int(key: bytes) -> int:
    return int.from_bytes(key[:KEY_BYTES].ljust(KEY_BYTES, b"\0"))


def _int_to_key(number: int) -> bytes:
    return number.to_bytes(KEY_BYTES).rstrip(b"\0")
