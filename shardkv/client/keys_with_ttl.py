"""Bulk lookup of which keys have a TTL, for exports, which omit such keys."""

from collections.abc import Sequence

from shardctrler.types import ShardId
from shardkv.client.clerk import Clerk, for_each_key
from shardkv.protocol.kv import TtlResult


async def keys_with_ttl(clerk: Clerk, keys: Sequence[bytes]) -> frozenset[bytes]:
    """Return the keys that have a TTL. The errors are the same as for `Clerk.get`.

    One key per shard is queried first, because the response also says whether the shard has any
    keys with a TTL, and most have none. A group with a node that is too old to support TTLs has
    none either.
    """
    if not keys:
        return frozenset()
    by_shard: dict[ShardId, list[bytes]] = {}
    for key, shard in zip(keys, await clerk.shards_of(keys), strict=True):
        by_shard.setdefault(shard, []).append(key)
    first = await _lives(clerk, [mine[0] for mine in by_shard.values()])
    others = [
        key
        for mine, life in zip(by_shard.values(), first.values(), strict=True)
        if life.any_ends
        for key in mine[1:]
    ]
    lives = {**first, **await _lives(clerk, others)}
    return frozenset([key for key, life in lives.items() if life.left_ms is not None])


async def _lives(clerk: Clerk, keys: Sequence[bytes]) -> dict[bytes, TtlResult]:
    found, failure = await for_each_key(clerk.life, keys)
    if failure is not None:
        raise failure
    return found
