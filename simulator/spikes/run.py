"""One spike: measure the capacity, offer four times as much, and then offer half of it.

Three nodes hold every group, and the first one leads them all, including the controller. Work is
free while the cluster is set up and while the final state is read.
"""

import asyncio
from collections.abc import Awaitable
from math import ceil
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop
from raft.host.host import CompactionConfig
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ShardId
from simulator.cluster import SimCluster
from simulator.spikes.backlog import held_bytes, recording_request_sizes
from simulator.spikes.bulk_work import BulkWork
from simulator.spikes.control import Holder, failed_control_calls
from simulator.spikes.loads import Load
from simulator.spikes.report import SUCCESS_MIN, Report, Second
from simulator.spikes.requests import Requests
from simulator.spikes.service_rate import finite_service_rate
from simulator.spikes.traffic import Traffic
from simulator.watchdog import run_with_watchdog

SPIKE_SECONDS: Final = 30.0
SPIKE_FACTOR: Final = 4.0
CALM_SECONDS: Final = 6
CALM_FACTOR: Final = 0.5
CAPACITY_SECONDS: Final = 2.0
REST_SECONDS: Final = 10.0
"""The idle time after measuring the capacity, so that the spike finds the cluster unprepared."""
BURST_SHARE: Final = 0.5
"""The share of its timeout that a burst takes at the capacity."""
BULK_SECONDS: Final = 60.0
SNAPSHOTS_PER_SECOND: Final = 2.0
SAMPLES_PER_SECOND: Final = 20
FAULT_PAUSE_SECONDS: Final = (0.3, 2.0)
SETTLE_SECONDS: Final = 5.0
HANG_SECONDS: Final = 400.0
SHARDS: Final = 4


class SpikeRun:
    """One run. Call `play` on a virtual loop.

    Args:
        seconds: The duration of the spike. A burst lasts for its timeout instead.
        factor: The load during the spike, as a multiple of the capacity.
    """

    def __init__(self, seed: int | str, load: Load, seconds: float, factor: float) -> None:
        self._load = load
        self._seconds = load.timeout if load.is_burst else seconds
        self._total_seconds = self._seconds + (0 if load.is_burst else CALM_SECONDS)
        self._factor = factor
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        # A node's clock includes its work, as time slices need, only if it starts with a CPU.
        for node in ("n1", "n2", "n3"):
            loop.limit_cpu(node)
        self._now = loop.time
        chance = self._chance = RngStreams(f"spike/{seed}")
        cluster = self._cluster = SimCluster(
            chance, nodes=3, groups=load.groups, nshards=SHARDS, compaction=CompactionConfig()
        )
        self._report = Report(load=load)
        requests = self._requests = Requests(load, chance.rng("requests"))
        self._clerks = [cluster.client()[0] for _ in range(load.clients)]
        light, reader, bulk = (cluster.client()[0] for _ in range(3))
        self._busy = Traffic(self._clerks, requests.send_busy, load, chance.rng("busy"))
        self._light = Traffic([light], requests.send_light, load, chance.rng("light"))
        self._snapshots = Traffic([reader], requests.send_snapshot, load, chance.rng("snapshots"))
        self._bulk = BulkWork(bulk, cluster.oracle)
        self._holders = [Holder(cluster, self._clerks[0], "busy"), Holder(cluster, light, "light")]
        self._bytes_per_second = 0.0  # of requests, at the capacity
        self._backlog: list[float] = []  # in seconds, one per sample

    async def play(self) -> Report:
        cluster, report = self._cluster, self._report
        with cluster.oracle.watching():
            clerk, admin = await cluster.bootstrap()
            await self._requests.prepare(clerk, await admin.query())
            await self._prepare()
            with finite_service_rate(cluster.nodes):
                await self._measure_capacity()
                began, terms = self._now(), self._sum_of_terms()
                await asyncio.gather(*self._activities())
            await asyncio.sleep(SETTLE_SECONDS)
            report.elections = self._sum_of_terms() - terms
            for holder in self._holders:
                report.lost += await holder.release()
            await self._requests.check(clerk, cluster.oracle)
        cluster.observer.finish()
        self._summarize(began)
        return report

    async def _prepare(self) -> None:
        """Serve the admin RPCs, take the locks and leases, and open the clients' sessions."""
        for node in self._cluster.nodes.values():
            node.context.run(node.serve_admin, 1, self._chance.rng(f"admin/{node.name}"))
        for holder in self._holders:
            await holder.acquire()
        if self._load.has_bulk_work:
            await self._bulk.prepare()
        keys = [f"warm-up {number}" for number in range(1000)]
        by_shard = dict(zip(await self._clerks[0].shards_of(keys), keys, strict=True))
        assert len(by_shard) == SHARDS, "opening sessions would lower the measured capacity"
        for key in by_shard.values():
            await asyncio.gather(*[clerk.put(key, "") for clerk in self._clerks])

    async def _measure_capacity(self) -> None:
        sizes: list[int] = []
        with recording_request_sizes(sizes):
            successes, capacity = await self._busy.run_closed_loop(CAPACITY_SECONDS)
        self._report.capacity = capacity
        self._bytes_per_second = capacity * sum(sizes) / successes
        await asyncio.sleep(REST_SECONDS)

    def _activities(self) -> list[Awaitable[None]]:
        """Return everything that runs from the start of the spike."""
        load, seconds, capacity = self._load, self._seconds, self._report.capacity
        activities: list[Awaitable[None]] = [
            self._light.offer(load.light_rate, seconds),
            self._sample_backlog(),
        ]
        if load.is_burst:
            activities.append(self._busy.burst(int(BURST_SHARE * load.timeout * capacity)))
        else:
            activities.append(self._busy.offer(self._factor * capacity, seconds))
            activities.append(self._busy.offer(CALM_FACTOR * capacity, CALM_SECONDS, after=seconds))
        if load.request == "transaction":
            activities.append(self._snapshots.offer(SNAPSHOTS_PER_SECOND, self._total_seconds))
        if load.has_bulk_work:
            activities.append(self._bulk.run(self._total_seconds + BULK_SECONDS))
        if load.has_faults:
            activities += [self._crash_nodes(), self._move_shards()]
        else:
            activities.append(self._make_control_calls())
        return activities

    async def _make_control_calls(self) -> None:
        self._report.failed_calls = await failed_control_calls(self._cluster, self._total_seconds)

    async def _sample_backlog(self) -> None:
        for _ in range(ceil(self._total_seconds * SAMPLES_PER_SECOND)):
            await asyncio.sleep(1 / SAMPLES_PER_SECOND)
            held = max(map(held_bytes, self._cluster.nodes.values()))
            self._backlog.append(held / self._bytes_per_second)

    async def _crash_nodes(self) -> None:
        """Crash and restart leaders, whose clients then retry writes with an unknown outcome."""
        cluster, rng = self._cluster, self._chance.rng("crashes")
        until = self._now() + self._seconds
        while self._now() < until:
            await asyncio.sleep(rng.uniform(*FAULT_PAUSE_SECONDS))
            if node := cluster.leader(rng.choice(cluster.gids)):
                rng.choice((node.crash, node.kill))()
                self._report.crashes += 1
                await asyncio.sleep(rng.uniform(*FAULT_PAUSE_SECONDS))
                await node.start()

    async def _move_shards(self) -> None:
        cluster, rng = self._cluster, self._chance.rng("moves")
        _, admin = cluster.client()
        until = self._now() + self._seconds
        while self._now() < until:
            shard = ShardId(rng.randrange(SHARDS))
            try:
                owner = (await admin.query()).shards[shard]
                to = rng.choice([gid for gid in cluster.gids if gid != owner])
                await admin.move(shard, to)
            except ShardCtrlerError as error:
                cluster.observer.trace(f"admin: {type(error).__name__}")
            else:
                self._report.moves += 1
            await asyncio.sleep(rng.uniform(*FAULT_PAUSE_SECONDS))

    def _sum_of_terms(self) -> int:
        replicas = [replica for _, replica in self._cluster.replicas()]
        return sum(
            max(replica.core.term for replica in replicas if replica.gid == gid)
            for gid in self._cluster.placement
        )

    def _summarize(self, began: float) -> None:
        report, busy, ended = self._report, self._busy, began + self._seconds
        report.goodput = busy.goodput(began, ended) / report.capacity
        report.light_success = self._light.success_share(began, ended)
        report.backlog_seconds = max(self._backlog)
        report.failed_requests = sum(not each.succeeded for each in busy.completed)
        report.bulk_failures = self._bulk.failures
        report.errors = self._requests.errors
        for second in reversed(range(CALM_SECONDS)):
            if busy.success_share(ended + second, ended + second + 1) < SUCCESS_MIN:
                break
            report.recovery_seconds = second
        for second in range(int(self._total_seconds)):
            start, sample = began + second, second * SAMPLES_PER_SECOND
            report.timeline.append(
                Second(
                    busy.goodput(start, start + 1) / report.capacity,
                    busy.success_share(start, start + 1),
                    max(self._backlog[sample : sample + SAMPLES_PER_SECOND]),
                )
            )


def play(
    seed: int | str, load: Load, seconds: float = SPIKE_SECONDS, factor: float = SPIKE_FACTOR
) -> Report:
    """Execute a run and return its measurements, which `Report.check` compares with the targets.

    Raises:
        InvariantBroken: The history violates a safety invariant.
        Unhandled: A checker found a violation during the run, which is this error's cause.
    """

    async def main() -> Report:
        return await SpikeRun(seed, load, seconds, factor).play()

    return run_with_watchdog(main(), virtual_seconds=seconds + HANG_SECONDS, seed=seed)
