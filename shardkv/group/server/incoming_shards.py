"""Holds the requests for a shard that is about to be installed in this group.

No group serves a shard between its freeze and its install. The destination holds a request that
arrives in this window until the shard is installed, instead of redirecting the client. The wait is
bounded, so a source that fails after the freeze does not block clients. This state exists only in
the leader's memory.
"""

import asyncio
from collections.abc import Iterable

from shardctrler.types import ShardId
from shardkv.common.limits import HOLD_SECONDS


class IncomingShardWaiters:
    """The shards that are about to be installed here, and the requests waiting for them."""

    def __init__(self) -> None:
        self.requests = 0
        """The number of client frames that have waited here since startup."""
        self._shards: dict[ShardId, asyncio.Event] = {}

    def __bool__(self) -> bool:
        return bool(self._shards)

    def hold(self, shard: ShardId) -> None:
        """Start holding requests for a shard whose source was asked to freeze it."""
        self._shards.setdefault(shard, asyncio.Event())

    def release(self, shard: ShardId) -> None:
        """Release a shard's requests, because its install is done or delayed indefinitely."""
        event = self._shards.pop(shard, None)
        if event is not None:
            event.set()

    def release_all(self) -> None:
        """Release all requests, because this replica is no longer the leader."""
        for shard in list(self._shards):
            self.release(shard)

    async def wait(self, shards: Iterable[ShardId]) -> None:
        """Wait until none of the shards is held, or for at most `HOLD_SECONDS`."""
        events = [self._shards[shard] for shard in dict.fromkeys(shards) if shard in self._shards]
        if not events:
            return
        self.requests += 1
        try:
            async with asyncio.timeout(HOLD_SECONDS):
                for event in events:
                    await event.wait()
        except TimeoutError:
            pass  # the rejection names the shard's source group
