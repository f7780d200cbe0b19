"""A continuous backup of a simulated cluster, into a real directory."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

from raft.disk.memory import MemoryDisk
from raft.host.background import cancel_and_wait
from shardkv.cluster.backup.cluster import ClusterAccess
from shardkv.cluster.backup.history import catalog, replay
from shardkv.cluster.backup.history.follower import Follower
from shardkv.cluster.backup.history.series_writer import Environment
from shardkv.cluster.backup.history.targets import LocalTarget
from simulator.cluster import SimCluster
from simulator.memory_backups import MemorySink, check_point, keys_of
from simulator.node import CLUSTER

EPOCH = 1_803_866_400
"""The wall clock at the start of a run: 2027-03-01T02:00:00Z."""


class UnreliableTarget(LocalTarget):
    """A directory whose writes fail while `error` is set."""

    error: OSError | None = None

    def create(self, series, name):
        if self.error is not None:
            raise self.error
        return super().create(series, name)


class History:
    """A history, and the means to follow a cluster into it and to check it."""

    def __init__(self, directory: Path, cluster: SimCluster | None = None) -> None:
        directory.mkdir(exist_ok=True)
        self.directory, self.cluster = directory, cluster
        self.target = UnreliableTarget(directory)
        self.lines: list[str] = []
        self.clock_error = 0.0
        self.clock_rate = 1
        self._starts = 0

    def now(self) -> float:
        return EPOCH + self.clock_error + self.clock_rate * asyncio.get_running_loop().time()

    def follower(self, access: ClusterAccess, every: float = 1.0, keep=None, **changes) -> Follower:
        async def offload(call):
            await asyncio.sleep(0.001)
            return call()

        async def settings():
            return {"heal": ("false",)}

        self._starts += 1
        rng = self.cluster.chance.rng(f"follower {self._starts}")
        env = Environment(
            access, CLUSTER.hex(), self.target, offload, self.now, rng, settings, self.lines.append
        )
        return Follower(env._replace(**changes), every, keep)

    @asynccontextmanager
    async def following(
        self, access, every=1.0, keep=None, resume=True, **changes
    ) -> AsyncIterator[Follower]:
        async with aclosing(self.follower(access, every, keep, **changes)) as follower:
            await follower.start(resume=resume)
            running = asyncio.ensure_future(follower.run())
            try:
                yield follower
                assert not running.done(), running.exception()
            finally:
                await cancel_and_wait(running)

    @property
    def series(self) -> list[catalog.Series]:
        return catalog.list_series(self.target)

    @property
    def points(self) -> list[catalog.Point]:
        return [point for series in self.series for point in series.points]

    async def next_point(self, seconds: float = 30) -> catalog.Point:
        """Wait for a point that is made after this call."""
        known = {point.id for point in self.points}
        async with asyncio.timeout(seconds):
            while len(new := [one for one in self.points if one.id not in known]) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        return new[-1]

    async def extract(self, point: catalog.Point) -> dict[bytes, bytes]:
        sink = MemorySink()
        cut, _ = await replay.extract(self.target, point, MemoryDisk(), sink)
        return {key: row.value for key, row in sink.keys(sink.settle(cut)).items()}

    async def check_every_point(self) -> int:
        """Compare every point with the reference model, and return their number."""
        count = 0
        for series in self.series:
            replayed = replay.Replay(self.target, series, MemoryDisk())
            async for segment in replayed.run(len(series.segments)):
                gids = [member.gid for member in segment.header.point.groups]
                indexes = {gid: replayed.groups[gid].position.index for gid in gids}
                groups = [rows for gid, rows in replayed.settled(segment.header).items() if gid]
                check_point(self.cluster, indexes, keys_of(groups))
                count += 1
        return count

    async def verify(self) -> list[replay.SeriesVerification]:
        @asynccontextmanager
        async def scratch():
            yield MemoryDisk()

        return [one async for one in replay.verify(self.target, self.series, scratch)]
