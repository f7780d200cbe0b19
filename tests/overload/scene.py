"""A cluster with data, steady writes and a lock holder, and the measurement of a flood."""

import asyncio
import tracemalloc
from itertools import count
from typing import NamedTuple

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import process_context, run
from raft.host.host import CompactionConfig
from simulator.cluster import SimCluster
from simulator.spikes.control import Holder
from tests.overload.costs import charging

CLIENTS = 1000
SHARDS = 2
SMALL = [f"small/{number:04}" for number in range(2000)]
LARGE = [f"large/{number}" for number in range(5)]
LARGE_VALUE = b"v" * 500_000
WRITTEN_VALUE = b"w" * 30_000
FILE = "file"
HINTED = "large/"
RANGES = ("small/", "large/")
"""The range with the most keys and the one with the most bytes. A kind may end in one of these."""
GATEWAY = "gateway"

WAIT_SECONDS = 1.0
"""How long the clients wait before they leave."""
GRACE_SECONDS = 1.0
WRITE_PAUSE_SECONDS = 0.05


class Measurement(NamedTuple):
    longest_iteration: float
    """The longest iteration of any server's event loop, in seconds."""
    leftover_seconds: float
    """The CPU time of the busiest server in the second that follows the grace period."""
    bytes_read: int
    transient_bytes: int
    """The peak of the memory that all processes allocated, and had freed again by the end.

    It is 0 unless memory is traced.
    """
    longest_write: float
    elections: int
    lost: list[str]


class Scene:
    """Three nodes with one group, and a process for a Redis gateway."""

    def __init__(self, directory):
        self.directory = directory
        self.loop = asyncio.get_running_loop()
        # The nodes' clocks include their work only if they have a CPU before they start.
        self.cpus = {name: self.loop.limit_cpu(name) for name in ("n1", "n2", "n3", GATEWAY)}
        self.cluster = SimCluster(
            RngStreams("overload"),
            nodes=3,
            groups=1,
            nshards=SHARDS,
            keeps=(HINTED,),
            compaction=CompactionConfig(),
        )
        self.gateway_context = process_context(GATEWAY)
        self.closers = []
        self._longest_write = 0.0

    async def start(self):
        self.kv, _ = await self.cluster.bootstrap()
        self._holder = Holder(self.cluster, self.kv, "light")
        await self._holder.acquire()
        await self.kv.put_many(dict.fromkeys(SMALL, "v"))
        await self.kv.put_many(dict.fromkeys(LARGE, LARGE_VALUE))
        (self.gid,) = self.cluster.gids
        self.leader = self.cluster.leader(self.gid)
        self.server = self.leader.assembly.groups[self.gid].server

    async def write_file(self):
        async with self.kv.files.open(FILE, "wb") as file:
            await file.write(LARGE_VALUE * 4)

    async def versions(self, prefix):
        """Return what a range check of `prefix` needs to pass."""
        return {row.key: row.version async for row in self.kv.list(prefix)}

    def charging(self):
        return charging(self.cpus, type(self.server.replica.store._disk))

    async def on_leader(self, work):
        """Run a coroutine in the leader's process."""
        return await self.loop.create_task(work, context=self.leader.context.copy())

    async def flood(self, send):
        """Call `send` for all clients at once, cancel what remains, and measure the effects."""
        cpus = self.cpus.values()
        with self.charging() as reading:
            terms = self._sum_of_terms()
            writer = asyncio.create_task(self._write_steadily())
            clients = [asyncio.create_task(send(number)) for number in range(1, CLIENTS + 1)]
            await asyncio.sleep(WAIT_SECONDS)
            for client in clients:
                client.cancel()
            await asyncio.sleep(GRACE_SECONDS)
            before = [cpu.busy_seconds for cpu in cpus]
            await asyncio.sleep(1)
            leftover = max(cpu.busy_seconds - busy for cpu, busy in zip(cpus, before, strict=True))
            writer.cancel()
            kept, peak = tracemalloc.get_traced_memory()
        await asyncio.wait([writer, *clients])
        for task in (writer, *clients):
            if not task.cancelled():
                task.result()
        return Measurement(
            max(cpu.longest_iteration for cpu in cpus),
            leftover,
            reading.total_bytes,
            peak - kept,
            self._longest_write,
            self._sum_of_terms() - terms,
            await self._holder.release(),
        )

    async def _write_steadily(self):
        for number in count():
            started = self.loop.time()
            try:
                await self.kv.put(f"steady/{number}", "v")
            finally:
                self._longest_write = max(self._longest_write, self.loop.time() - started)
            await asyncio.sleep(WRITE_PAUSE_SECONDS)

    def _sum_of_terms(self):
        return sum(replica.core.term for _, replica in self.cluster.replicas())


def measure(directory, connect, *, traces_memory=False):
    """Flood a new cluster with one kind of request.

    Args:
        connect: Given the scene, returns a coroutine function that sends the request of a numbered
            client, and returns None or the error that it got. Canceling it disconnects the client.
    """

    async def main():
        scene = Scene(directory)
        await scene.start()
        send = await connect(scene)
        alone = asyncio.create_task(send(0))
        await asyncio.wait([alone], timeout=WAIT_SECONDS)
        # A watch or a blocking command is still waiting.
        assert alone.cancel() or alone.result() is None, f"a lone request fails: {alone.result()}"
        if traces_memory:
            tracemalloc.start()
        try:
            measurement = await scene.flood(send)
        finally:
            tracemalloc.stop()
        for close in scene.closers:
            await close()
        return measurement

    return run(main())
