"""The sizes of the shards that a node leads, measured in the background.

The metrics use these exact counts. Shard placement uses the estimates of
`shardkv/node/stored_sizes.py`.

A query returns the latest measurements and starts the next pass if one is due. A node that gets no
queries therefore never scans, and frequent queries cause no additional work.
"""

import asyncio
from math import inf
from typing import Final, NamedTuple

from raft.host.background import cancel_and_wait, start_background_task
from shardctrler.types import ShardId
from shardkv.group.server.group import GroupServer
from shardkv.group.server.service import StoreService
from shardkv.group.server.size_scan import scan_step
from shardkv.protocol.usage import ScanOptions

PAUSE_SECONDS: Final = 60.0
"""The minimum time between the end of one pass and the start of the next."""
TIME_SHARE: Final = 0.01
"""The share of the event loop's time that a pass uses."""
_EVERYTHING: Final = ScanOptions(b"", b"/", depth=0, limit=1)


class ShardSize(NamedTuple):
    """The totals of one shard. The first fields are those of `ShardScanResult`."""

    keys: int = 0
    size: int = 0
    file_size: int = 0
    largest: int = 0


class ShardSizes:
    """The latest size of each shard that this node leads."""

    def __init__(self, service: StoreService) -> None:
        self._service = service
        self._sizes: dict[ShardId, ShardSize] = {}
        self._task: asyncio.Task[None] | None = None
        self._due = -inf  # loop time in seconds
        self._closed = False

    def latest(self) -> dict[ShardId, ShardSize]:
        """Return the measured shards that are still led here, and start a pass if one is due."""
        led = self._led_shards()
        self._sizes = {shard: size for shard, size in self._sizes.items() if shard in led}
        is_idle = self._task is None or self._task.done()
        is_due = asyncio.get_running_loop().time() >= self._due
        # A shard that has just arrived, or whose group has a new leader, is measured right away.
        wanted = [shard for shard in led if is_due or shard not in self._sizes]
        if wanted and is_idle and not self._closed:
            self._task = start_background_task(
                self._measure_all({shard: led[shard] for shard in wanted}, is_due),
                "failed to measure the shards, so their size metrics are out of date",
            )
        return dict(self._sizes)

    async def close(self) -> None:
        self._closed = True
        await cancel_and_wait(self._task)

    def _led_shards(self) -> dict[ShardId, GroupServer]:
        return {
            shard: server
            for server in self._service.groups.values()
            if server.rsm.is_leader
            for shard in map(ShardId, range(server.machine.nshards))
            if server.machine.serves(shard)
        }

    async def _measure_all(self, shards: dict[ShardId, GroupServer], is_full: bool) -> None:
        for shard, server in shards.items():
            if (size := await self._measure(server, shard)) is not None:
                self._sizes[shard] = size
        if is_full:
            self._due = asyncio.get_running_loop().time() + PAUSE_SECONDS

    async def _measure(self, server: GroupServer, shard: ShardId) -> ShardSize | None:
        """Scan one shard, or return None if the shard or the leadership leaves meanwhile."""
        clock = self._service.metrics.clock
        total, after = ShardSize(), b""
        while server.rsm.is_leader and self._service.groups.get(server.gid) is server:
            started = clock()
            reply = scan_step(server, _EVERYTHING, [(shard, after)])
            await asyncio.sleep((clock() - started) * (1 / TIME_SHARE - 1))
            step = reply.shards[0]
            if step.refusal:
                break
            total = ShardSize(
                total.keys + step.keys,
                total.size + step.size,
                total.file_size + step.file_size,
                max([total.largest, *[size for _, size in reply.largest]]),
            )
            if not (after := step.after):
                return total
        return None
