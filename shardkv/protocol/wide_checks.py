"""The shards that a wide range check covers. `statemachine/wide_locks.py` has the rules."""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from shardctrler.types import ShardId
from shardkv.protocol.commands import Check, RangeState

WIDE_SEEKS_MAX: Final = 4096
"""The limit on the shards that a command's wide checks cover, counted once for each check."""


def wide_shards(checks: Iterable[Check]) -> bytes:
    """Return the bitmap that the wide checks of one part share, or b"" if it has none."""
    for _, _, state in checks:
        if type(state) is RangeState and state.shards:
            return state.shards
    return b""


def bitmap_of(shards: Iterable[ShardId]) -> bytes:
    """Return a set of distinct shards as a little-endian number, with a bit for each."""
    number = sum([1 << shard for shard in shards])
    return number.to_bytes((number.bit_length() + 7) // 8, "little")


@lru_cache(maxsize=64)
def shards_in(bitmap: bytes) -> tuple[ShardId, ...]:
    """Return the shards of a bitmap in ascending order."""
    bits = reversed(f"{int.from_bytes(bitmap, 'little'):b}")
    return tuple([ShardId(shard) for shard, bit in enumerate(bits) if bit == "1"])
