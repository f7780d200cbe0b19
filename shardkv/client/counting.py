"""Counts the keys of a range on the servers, in bounded steps (`protocol/ranges.py`).

A key that exists throughout the count is counted exactly once. Each shard has one cursor, which
advances only with a response whose count is added, and any replica or later owner of the shard can
continue from it.
"""

from collections.abc import Sequence

from shardctrler.types import ShardId
from shardkv.client.engine.group_calls import Network
from shardkv.client.listing import ListOptions, Lists, PageFetcher
from shardkv.client.selection import Selection
from shardkv.protocol.lists import ListReply
from shardkv.protocol.ranges import COUNT, decode_count_reply


class _StepFetcher(PageFetcher):
    """Fetches the steps of one count and adds them up."""

    range_method = COUNT
    progress_renews_timeout = True
    timeout_message = "timed out counting keys{about}; retry the count"

    def __init__(self, network: Network, options: ListOptions) -> None:
        super().__init__(network, options)
        self._total = 0

    async def count(self, shards: Sequence[ShardId]) -> int:
        cursors: dict[ShardId, bytes | None] = dict.fromkeys(shards)
        while cursors:
            runs = await self.fetch(cursors, None, len(cursors))
            cursors = {shard: after for run in runs for shard, after in run.cursors.items()}
        return self._total

    def _decode(self, method: str, body: bytes, shards: int) -> ListReply:
        reply = decode_count_reply(body)
        if self._is_usable(reply.page, shards):  # The cursors advance in exactly this case.
            self._total += reply.keys
        return reply.page


async def count_keys(lists: Lists, selection: Selection, options: ListOptions) -> int:
    """See `Clerk.count`."""
    total = 0
    for bounds in selection.segments():
        steps = _StepFetcher(lists.network, options._replace(bounds=bounds))
        total += await steps.count(await lists.shards_of(steps, options.prefix))
    return total
