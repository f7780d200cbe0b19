"""Regression tests for the cost of an operation, counted rather than timed to avoid noise.

A simulated cluster has three nodes, one group and one client with 100 operations in flight. The
tests count messages between processes, synced batches and calls to our own functions. Virtual time
and a fixed seed make these counts the same on every machine.

Each limit is about 15% above the measured count. If a change exceeds a limit for a good reason,
raise it and give the reason in the commit message. If a change reduces a count, lower its limit in
the same commit.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import FrameType
from typing import NamedTuple

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client.clerk import Clerk
from simulator.cluster import SimCluster

ROOT = Path(__file__).parents[2]
IN_FLIGHT = 100
WARM, OPERATIONS = 1_000, 3_000
VALUE = bytes(256)
SIMULATED = str(ROOT / "labrpc/sim")
PRODUCT = tuple(f"{ROOT}/{room}/" for room in ("raft", "labrpc", "shardctrler", "shardkv"))


class Cost(NamedTuple):
    """The cost of one operation."""

    messages: float
    """RPC requests, RPC responses and frames."""
    syncs: float
    """Synced batches, summed over all nodes."""
    calls: float
    """Calls to functions of the four product packages in any process, excluding the simulator."""


class Calls:
    """A profiler that counts function calls."""

    def __init__(self, ignored: tuple[str, ...] = (SIMULATED,)) -> None:
        self.count = 0
        self._ignored = ignored
        self._ours: dict[str, bool] = {}

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            file = frame.f_code.co_filename
            ours = self._ours.get(file)
            if ours is None:
                ours = file.startswith(PRODUCT) and not file.startswith(self._ignored)
                self._ours[file] = ours
            self.count += ours


async def in_flight(count: int, operation: Callable[[int], Awaitable[object]]) -> None:
    numbers = iter(range(count))

    async def client() -> None:
        for number in numbers:
            await operation(number)

    await asyncio.gather(*(client() for _ in range(IN_FLIGHT)))


def cost_of(operation: Callable[[Clerk, int], Awaitable[object]]) -> Cost:
    found: list[Cost] = []

    async def main() -> None:
        cluster = SimCluster(RngStreams("cost"), nodes=3, groups=1)
        await cluster.start()
        clerk, controller = cluster.client()
        await controller.join([cluster.joining(cluster.gids[0])])
        await in_flight(WARM, lambda number: clerk.put(b"key %d" % (number % WARM), VALUE))

        def counted() -> tuple[int, int]:
            counts = cluster.network.counts
            syncs = sum(node.drive.syncs for node in cluster.nodes.values())
            return 2 * counts.calls + counts.frames, syncs

        calls = Calls()
        before = counted()
        sys.setprofile(calls)
        try:
            await in_flight(OPERATIONS, lambda number: operation(clerk, number))
        finally:
            sys.setprofile(None)
        after = counted()
        messages, syncs = (now - then for now, then in zip(after, before, strict=True))
        found.append(Cost(messages / OPERATIONS, syncs / OPERATIONS, calls.count / OPERATIONS))
        await clerk.close()
        await controller.close()

    run(main(), seed=1)
    return found[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "most"),
    [
        (lambda clerk, n: clerk.put(b"key %d" % (n % WARM), VALUE), Cost(0.073, 0.036, 140.0)),
        (lambda clerk, n: clerk.get(b"key %d" % (n % WARM)), Cost(0.073, 0.002, 46.0)),
    ],
    ids=["a put", "a linearizable get"],
)
def test_operation_cost_stays_within_budget(
    operation: Callable[[Clerk, int], Awaitable[object]], most: Cost
) -> None:
    cost = cost_of(operation)

    print(f"{cost}, at most {most}")
    over = [name for name, is_, may in zip(Cost._fields, cost, most, strict=True) if is_ > may]
    assert not over, f"too many {' and '.join(over)} per operation: {cost}, limit {most}"


def cost_with_independent_clients(operation):
    """Return the log entries and the function calls outside the client per operation.

    Each client has one operation in flight, as the worker processes of a web server do.
    """
    clients, repeats = 32, 30
    calls = Calls(ignored=(SIMULATED, str(ROOT / "shardkv/client")))

    async def main():
        cluster = SimCluster(RngStreams("cost"), nodes=3, groups=1)
        await cluster.start()
        gid = cluster.gids[0]
        connected = [cluster.client() for _ in range(clients)]
        await connected[0][1].join([cluster.joining(gid)])
        keys = {clerk: b"key %d" % number for number, (clerk, _) in enumerate(connected)}

        async def work(clerk):
            for _ in range(repeats):
                await operation(clerk, keys[clerk])

        def log_length():
            return max(node.host.replicas[gid].applied for node in cluster.nodes.values())

        await asyncio.gather(*(clerk.put(key, VALUE) for clerk, key in keys.items()))
        before = log_length()
        sys.setprofile(calls)
        try:
            await asyncio.gather(*map(work, keys))
        finally:
            sys.setprofile(None)
        entries = log_length() - before
        for clerk, controller in connected:
            await clerk.close()
            await controller.close()
        return entries

    entries = run(main(), seed=1)
    return entries / (clients * repeats), calls.count / (clients * repeats)


@pytest.mark.slow
def test_puts_of_independent_clients_share_log_entries():
    entries, calls = cost_with_independent_clients(lambda clerk, key: clerk.put(key, VALUE))

    print(f"{entries:.3f} entries and {calls:.0f} calls per put")
    assert entries <= 0.1
    assert calls <= 200


@pytest.mark.slow
def test_gets_of_independent_clients_are_cheap_and_log_nothing():
    entries, calls = cost_with_independent_clients(lambda clerk, key: clerk.get(key))

    print(f"{calls:.0f} calls per get")
    assert entries < 0.005, "only the nodes' periodic commands are logged"
    assert calls <= 130
