"""Key-to-shard routing with Redis Cluster hash slots, assigned in contiguous ranges.

A key's slot is `crc16(tag or key) % 16384`. Shard `i` of `n` owns the slots `[ceil(i * 16384 / n),
ceil((i + 1) * 16384 / n))`. Keys with the same `{tag}` share a shard. See "Key distribution model"
and "Hash tags" in the Redis Cluster specification.

The store accepts any `Routing`, and the labs supply their own. All nodes and clients of a cluster
must use the same one.
"""

from binascii import crc_hqx
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from shardctrler.types import ShardId
from shardkv.common.limits import SLOTS

_OPENING: Final = ord("{")  # Searching bytes for an int takes 25 ns, and for b"{" 230 ns.

Routing = Callable[[bytes], ShardId]
"""A function that returns a key's shard. It must be pure, permanent and the same on every node."""


def hash_tag(key: bytes) -> bytes:
    """Return the part of `key` that is hashed.

    This is the part between the first `{` and the next `}`. As in Redis, the whole key is hashed if
    it has no such tag or the tag is empty (`{}`).
    """
    start = key.find(b"{")
    if start < 0:
        return key
    end = key.find(b"}", start + 1)
    return key if end <= start + 1 else key[start + 1 : end]


class SlotRouting:
    """The default routing, for a number of shards that is fixed when the cluster is created."""

    def __init__(self, nshards: int) -> None:
        """Raise `ValueError` unless `nshards` is in [1, 16384]."""
        if not 1 <= nshards <= SLOTS:
            raise ValueError(f"shards must be 1 to {SLOTS}, not {nshards}")
        self.nshards = nshards
        self._shards = _shards_of_slots(nshards)

    def __call__(self, key: bytes) -> ShardId:
        if _OPENING in key:
            key = hash_tag(key)
        return self._shards[crc_hqx(key, 0) % SLOTS]


def pinned_shard(routing: Routing, prefix: bytes) -> ShardId | None:
    """Return the shard of all keys with this prefix, or None if they may be in several shards.

    A key's tag is the non-empty text between its first `{` and the next `}`. If the prefix contains
    a complete tag, no suffix can change it.
    """
    if not isinstance(routing, SlotRouting):
        return None
    start = prefix.find(b"{")
    end = prefix.find(b"}", start + 1)
    return routing(prefix) if start >= 0 and end > start + 1 else None


@lru_cache(maxsize=8)  # A simulated cluster has dozens of identical routings.
def _shards_of_slots(nshards: int) -> tuple[ShardId, ...]:
    return tuple(ShardId(slot * nshards // SLOTS) for slot in range(SLOTS))
