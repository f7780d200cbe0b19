"""Shard swaps, in which two groups send each other a shard in the same configuration.

The current controller never produces a swap, because a join or leave makes the fewest moves and a
move makes only one. A group must still follow any configuration, and would deadlock if it waited
for its peer to finish first.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import shardctrler.machine
from raft.types import GroupId
from shardctrler.rebalance import move
from shardctrler.types import ShardId


@contextmanager
def swaps() -> Iterator[None]:
    """Patch `move` so that the receiving group sends its first shard back, if it has one.

    Placement remains a pure function of the configuration and the change, so all controller
    replicas compute the same result, including after a restart.
    """

    def swap(shards: Sequence[GroupId], shard: ShardId, gid: GroupId) -> tuple[GroupId, ...]:
        moved = move(shards, shard, gid)
        return move(moved, ShardId(shards.index(gid)), shards[shard]) if gid in shards else moved

    vars(shardctrler.machine)["move"] = swap
    try:
        yield
    finally:
        vars(shardctrler.machine)["move"] = move
