"""Tests of when a disk counts as slow or stalled."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import pytest

from labrpc.sim.loop import PROCESS, run
from raft.host.disk_monitor import MEMORY_SECONDS, DiskMonitor
from tests.support.busy_loop import stretch_iterations
from tests.support.storage import G1, Storage, one_group


class Node:
    """A log store with a running monitor."""

    def __init__(self, storage: Storage, store) -> None:
        self.drive, self.store, self.has_disk_space = storage.drive, store, True
        self.data_disk = SimpleNamespace(backpressure=None)
        self.monitor = DiskMonitor(store, self.data_disk, lambda: self.has_disk_space)

    async def sync(self, seconds: float, times: int = 1) -> None:
        self.drive.sync_seconds = seconds
        for _ in range(times):
            await self.store.save(G1, None, ())
        await asyncio.sleep(0.001)

    async def syncs_within(self, seconds: float) -> int:
        before = self.store._write_number
        await asyncio.sleep(seconds)
        return self.store._write_number - before


def monitored(scenario: Callable[[Node], Awaitable[None]]) -> None:
    async def main() -> None:
        PROCESS.set("node")
        storage = Storage()
        node = Node(storage, await one_group(storage, "1"))
        task = asyncio.ensure_future(node.monitor.run())
        await asyncio.sleep(1)
        await scenario(node)
        task.cancel()

    run(main())


@pytest.mark.parametrize(
    ("ms", "times", "is_slow"),
    [(45, 150, False), (100, 48, False), (100, 52, True), (6000, 2, False), (6000, 3, True)],
)
def test_a_disk_is_slow_after_enough_slow_syncs_over_enough_time(ms, times, is_slow) -> None:
    async def scenario(node: Node) -> None:
        await node.sync(ms / 1000, times)

        assert node.monitor.latency_ms == ms
        assert 0.8 * ms <= node.monitor.slow_ms <= ms if is_slow else node.monitor.slow_ms == 0

    monitored(scenario)


def test_an_idle_disk_is_probed_only_while_it_seems_slow_and_has_space() -> None:
    async def scenario(node: Node) -> None:
        await node.sync(0.003)
        assert await node.syncs_within(60) == 0

        await node.sync(0.8)
        assert await node.syncs_within(6) == 3
        assert node.monitor.slow_ms
        assert await node.syncs_within(60) <= 8

        node.has_disk_space = False
        assert await node.syncs_within(60) == 0

        node.has_disk_space, node.drive.sync_seconds = True, 0.003
        await asyncio.sleep(20)
        assert (node.monitor.slow_ms, node.monitor.latency_ms) == (0, 3)
        assert await node.syncs_within(60) == 0

    monitored(scenario)


@pytest.mark.parametrize(
    ("iteration", "latency", "is_slow"),
    [(0.05, 0.003, False), (2, 0.003, False), (0.05, 0.8, True)],
)
def test_long_event_loop_iterations_are_not_blamed_on_the_disk(iteration, latency, is_slow) -> None:
    async def scenario(node: Node) -> None:
        writer = asyncio.ensure_future(node.sync(latency, 1000))
        PROCESS.set("scheduler")

        await stretch_iterations("node", iteration, 200 * iteration)

        assert node.monitor.latency_ms >= 1000 * iteration
        assert (bool(node.monitor.slow_ms), node.monitor.has_stalled) == (is_slow, False)
        writer.cancel()

    monitored(scenario)


@pytest.mark.parametrize("database", ["log", "data"])
def test_a_stall_is_reported_while_it_lasts_and_then_remembered(database: str) -> None:
    async def scenario(node: Node) -> None:
        monitor = node.monitor
        if database == "log":
            node.drive.stall()
            node.store.probe()
        else:
            node.data_disk.backpressure = asyncio.Future()
        for expected in [(0, False), (800, False), (1600, True)]:
            assert (monitor.measure_wait_ms(), monitor.has_stalled) == expected
            await asyncio.sleep(0.8)

        node.drive.heal()
        node.data_disk.backpressure = None
        await asyncio.sleep(MEMORY_SECONDS - 1)
        assert (monitor.measure_wait_ms(), monitor.has_stalled, monitor.slow_ms) == (0, True, 0)
        await asyncio.sleep(1)
        assert not monitor.has_stalled

    monitored(scenario)
