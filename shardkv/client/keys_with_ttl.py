"""Which of many keys end by themselves: for exports, which leave them out."""

from collections.abc import Sequence

from shardctrler.types import ShardId
from shardkv.client.clerk import Clerk, for_each_key
from shardkv.protocol.kv import TtlResult


async def keys_with_ttl(clerk: Clerk, keys: Sequence[bytes]) -> frozenset[bytes]:
    """Those of these keys that have a ttl. Raises what `get` raises.

    First one key of each shard is asked about: in most shards no key ends, and that is said, too. A
    group of which a node is too old to know such keys has none.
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
