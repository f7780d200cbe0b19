"""Measure a shard's unavailability during migration, for different shard sizes.

Three nodes on one machine host two groups of three replicas, with fsync enabled. A client puts
256-byte values to one shard at a fixed rate (open loop). The shard is filled to each size and moved
back and forth, with a baseline period before each move. Clients wait while no group serves the
shard, so unavailability appears as latency. To distinguish it from a general slowdown, the
benchmark reports the slowest put and the longest gap between responses for two periods:

- The cutover, which is the last second of the migration and includes the freeze and the install.
- Each second of the whole migration, during which the shard transfer competes with the puts for the
  machine. Each second of the baseline is reported for comparison.

Usage:

    python bench/handover.py [MiB ...] [--moves 10] [--rate 2000] [--budget 100]

The largest size is measured a second time, after `shardkv ctl move-budget` with `--budget`.

With `--idle` there is no client load, and the benchmark measures the transfer rate instead: bytes
of keys and values per second, from the request to move until the old group has dropped the shard.
It runs once with 4 KB values and once with 100-byte values, each on a new cluster.

    python bench/handover.py --idle [MiB] [--moves 10]
"""

import argparse
import asyncio
import os
import subprocess
import sys
import time
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from bench.cluster import BASE_PORT, Running, cluster
from bench.measuring import cpu_seconds, save
from labrpc.errors import RpcError
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from raft.disk.delete_runs import RUN_IDLE_SECONDS
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv import aio
from shardkv.client.discovery import find_cluster
from shardkv.common.limits import MOVE_BUDGET_PERCENT
from shardkv.common.routing import SlotRouting
from shardkv.process.event_loop import loop_factory
from shardkv.protocol import admin
from shardkv.store.async_store import AsyncStore

SHARDS = 64
TAG = b"{handover}"
VALUE = os.urandom(256)
FILLER = os.urandom(1000)
LOADED_KEYS = 1000
TICK_SECONDS = 0.005
SETTLE_SECONDS = 1200.0
REST_SECONDS = 3.0
FULL_LOAD = 64
"""How many puts are in flight under full load, that is, without a fixed rate."""
FULL_LOAD_MIB_MAX = 64
IDLE_VALUE_BYTES = (4096, 100)
IDLE_CORES = 0.1
"""The cluster counts as idle when all nodes together use less CPU than this."""
MIB = 1024 * 1024


@dataclass
class Load:
    """A load generator that records the start and end time of each put, in seconds."""

    kv: AsyncStore
    rate: float  # Puts per second, or 0 for a closed loop at full load.
    spread: bool = False  # Whether to write to all shards instead of only the migrating one.
    spans: list[tuple[float, float]] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    stopped: bool = False

    async def run(self) -> None:
        if not self.rate:  # At full load, the whole cost of a migration shows in the throughput.
            await asyncio.gather(*(self._again(Random(at)) for at in range(FULL_LOAD)))
            return
        rng, clock = Random(1), time.perf_counter
        tasks: dict[asyncio.Task[None], None] = {}
        begun, sent = clock(), 0
        while not self.stopped:
            await asyncio.sleep(TICK_SECONDS)
            due = int((clock() - begun) * self.rate)
            for _ in range(due - sent):
                tag = b"" if self.spread else TAG
                task = asyncio.ensure_future(self._put(tag + b"l%d" % rng.randrange(LOADED_KEYS)))
                tasks[task] = None
                task.add_done_callback(lambda done: tasks.pop(done))
            sent = due
        await asyncio.gather(*tasks)

    async def _again(self, rng: Random) -> None:
        while not self.stopped:
            await self._put(b"%d" % rng.randrange(LOADED_KEYS))

    async def _put(self, key: bytes) -> None:
        began = time.perf_counter()
        try:
            await self.kv.put(key, VALUE)
        except Exception as error:
            self.failures.append(f"{type(error).__name__}: {error}")
            # After Ctrl-C, the closed client fails at once, and the loop must still get its turn.
            await asyncio.sleep(TICK_SECONDS)
            return
        self.spans.append((began, time.perf_counter()))

    def between(self, begin: float, end: float) -> "Stretch":
        """Return the statistics of the puts in a time interval."""
        inside = sorted(span[1] - span[0] for span in self.spans if begin <= span[0] < end)
        ends = sorted(span[1] for span in self.spans if begin <= span[1] < end)
        gaps = [after - before for before, after in pairwise([begin, *ends, end])]
        return Stretch(inside, max(gaps), len(ends) / (end - begin))

    def seconds(self, begin: float, end: float) -> list["Stretch"]:
        """Return the statistics for each whole second of a time interval."""
        return [self.between(begin + at, begin + at + 1) for at in range(int(end - begin))]


@dataclass
class Stretch:
    """Statistics of the puts in a time interval."""

    took: list[float]  # Sorted latencies of the puts that started in the interval, in seconds.
    gap: float  # Longest time without a response, in seconds.
    rate: float  # Responses per second.

    @property
    def longest(self) -> float:
        return max(self.took, default=0.0)


def ms(values: list[float]) -> str:
    """Format the median and maximum of durations in seconds as milliseconds."""
    return f"{median(values) * 1000:.0f}/{max(values) * 1000:.0f}"


def percentile(stretches: list[Stretch], share: float) -> float:
    took = sorted(one for stretch in stretches for one in stretch.took)
    return took[int(share * (len(took) - 1))]


class Watch:
    """A poller for the migration state of one shard."""

    def __init__(self, transport: GrpcTransport, endpoints: tuple[str, ...], shard: int) -> None:
        self._transport, self._endpoints, self._shard = transport, endpoints, shard

    async def phases(self) -> dict[int, str]:
        """Return the shard's phase in each group, as reported by the group's leader."""
        found = {}
        for endpoint in self._endpoints:
            try:
                body = await self._transport.call(
                    Address(endpoint), admin.STATUS, admin.encode(admin.Empty()), timeout=2.0
                )
            except RpcError:
                continue
            for replica in admin.decode_reply(admin.NodeStatus, body).replicas:
                if replica.leads and replica.gid:
                    shard = next((s for s in replica.shards if s.shard == self._shard), None)
                    found[replica.gid] = "absent" if shard is None else shard.phase
        return found

    async def settled(self, gid: int) -> None:
        """Wait until the group serves the shard and every other group has dropped it."""
        async with asyncio.timeout(SETTLE_SECONDS):
            while True:
                phases = await self.phases()
                others = [phase for other, phase in phases.items() if other != gid]
                if phases.get(gid) == "serving" and set(others) == {"absent"}:
                    return
                await asyncio.sleep(0.05)


async def fill(kv: AsyncStore, mib: int, filled: int) -> None:
    """Grow the shard from `filled` to `mib` MiB."""
    keys = [TAG + b"f%d" % number for number in range(filled * 1024, mib * 1024)]
    for at in range(0, len(keys), 256):
        await asyncio.gather(*[kv.put(key, FILLER) for key in keys[at : at + 256]])


async def measure(
    kv: AsyncStore, control: ControllerClient, watch: Watch, shard: ShardId, moves: int, rate: float
) -> dict[str, Any]:
    """Move the shard back and forth under load, and print and return the results."""
    load = Load(kv, rate)
    loading = asyncio.ensure_future(load.run())
    await asyncio.sleep(2.0)
    handovers: list[Stretch] = []
    moving: list[Stretch] = []
    still: list[Stretch] = []
    took: list[float] = []
    shares: list[float] = []
    config = (await control.newest()).config
    gid = config.shards[shard]
    for _ in range(moves):
        rest = time.perf_counter()
        await asyncio.sleep(REST_SECONDS)
        begun = time.perf_counter()
        gid = GroupId(3 - gid)
        await control.move(shard, gid)
        await watch.settled(gid)
        settled = time.perf_counter()
        await asyncio.sleep(0.3 + max(0.0, begun + 1.0 - settled))
        still += load.seconds(rest, begun)
        handovers.append(load.between(max(begun, settled - 1.0), settled + 0.1))
        moving += load.seconds(begun, max(settled, begun + 1.0))
        took.append(settled - begun)
        # The machine's speed drifts, so each move is compared with the seconds just before it.
        shares.append(load.between(begun, settled).rate / load.between(rest, begun).rate)
    load.stopped = True
    await loading
    if load.failures:
        print("failures:", len(load.failures), load.failures[0])
    share = median(shares)
    print(
        f"{len(took)} moves of {median(took):.1f} s, load average {os.getloadavg()[0]:.0f}; ms, "
        "median/max:\n"
        f"    cutover: slowest put {ms([one.longest for one in handovers])}, "
        f"longest gap {ms([one.gap for one in handovers])}\n"
        f"    per second of migration: slowest put {ms([one.longest for one in moving])}, "
        f"longest gap {ms([one.gap for one in moving])}\n"
        f"    per second of baseline: slowest put {ms([one.longest for one in still])}, "
        f"longest gap {ms([one.gap for one in still])}\n"
        f"    put p50 and p99: migration {percentile(moving, 0.5) * 1000:.1f} and "
        f"{percentile(moving, 0.99) * 1000:.1f}, baseline {percentile(still, 0.5) * 1000:.1f} and "
        f"{percentile(still, 0.99) * 1000:.1f}; throughput: {share:.0%} of the baseline",
        flush=True,
    )
    return {
        "moves": len(took),
        "seconds a move": median(took),
        "longest put of a hand-over, ms": median(one.longest for one in handovers) * 1000,
        "the worst, ms": max(one.longest for one in handovers) * 1000,
        "no answer in a hand-over, ms": median(one.gap for one in handovers) * 1000,
        "p99 moving, ms": percentile(moving, 0.99) * 1000,
        "p99 at rest, ms": percentile(still, 0.99) * 1000,
        "relative rates": shares,
        "failed": len(load.failures),
    }


def set_move_budget(running: Running, percent: int) -> None:
    words = ["ctl", "move-budget", str(percent), "--endpoints", ",".join(running.endpoints)]
    subprocess.run([*running.program, *words], check=True, stdout=subprocess.DEVNULL)


async def run(
    running: Running, sizes: list[int], moves: int, rate: float, budget: int
) -> list[dict[str, Any]]:
    rows, endpoints = [], running.endpoints
    shard = SlotRouting(SHARDS)(TAG)
    found = await find_cluster(list(endpoints), timeout=30)
    transport = GrpcTransport(found.cluster, "bench")
    control = ControllerClient(transport, [Address(one) for one in endpoints], Random(2))
    watch = Watch(transport, endpoints, shard)
    filled = 0
    async with aio.connect(endpoints, timeout=60) as kv:
        await asyncio.gather(*[kv.put(TAG + b"l%d" % n, VALUE) for n in range(LOADED_KEYS)])
        for mib in sorted(sizes):
            await fill(kv, mib, filled)
            filled = mib
            print(f"{mib:4d} MiB: ", end="")
            figures = await measure(kv, control, watch, shard, moves, rate)
            rows.append({"MiB": mib, "budget": MOVE_BUDGET_PERCENT, **figures})
            # Transfers yield to clients, so larger shards take too long.
            if mib <= FULL_LOAD_MIB_MAX:
                print(f"{mib:4d} MiB, full load: ", end="")
                full = await measure(kv, control, watch, shard, moves, 0.0)
                rows[-1]["relative rates at full load"] = full["relative rates"]
        await asyncio.to_thread(set_move_budget, running, budget)
        print(f"{filled:4d} MiB, move budget {budget}%: ", end="")
        figures = await measure(kv, control, watch, shard, moves, rate)
        rows.append({"MiB": filled, "budget": budget, **figures})
    await control.close()
    await transport.close()
    return rows


async def until_idle(running: Running) -> None:
    """Wait until the nodes have deleted the previous copy and compacted its key range.

    The compaction starts `RUN_IDLE_SECONDS` after the last delete, so a brief lull is not enough.
    """
    quiet_seconds = 0
    async with asyncio.timeout(SETTLE_SECONDS):
        while quiet_seconds <= RUN_IDLE_SECONDS:
            before = sum(map(cpu_seconds, running.pids))
            await asyncio.sleep(1.0)
            used = sum(map(cpu_seconds, running.pids)) - before
            quiet_seconds = quiet_seconds + 1 if used < IDLE_CORES else 0


async def transfer_rate(running: Running, mib: int, value_bytes: int, moves: int) -> dict[str, Any]:
    """Fill one shard with `mib` MiB and move it back and forth without any client load."""
    key_format = TAG + b"%08d"
    keys = mib * MIB // (len(key_format % 0) + value_bytes)
    async with aio.connect(running.endpoints, timeout=60) as kv:
        for first in range(0, keys, 512):
            numbers = range(first, min(first + 512, keys))
            await asyncio.gather(
                *[kv.put(key_format % n, os.urandom(value_bytes)) for n in numbers]
            )
    shard = SlotRouting(SHARDS)(TAG)
    found = await find_cluster(list(running.endpoints), timeout=30)
    transport = GrpcTransport(found.cluster, "bench")
    control = ControllerClient(transport, [Address(one) for one in running.endpoints], Random(2))
    watch = Watch(transport, running.endpoints, shard)
    gid = (await control.newest()).config.shards[shard]
    rates: list[float] = []
    cpu_ms: list[float] = []
    for _ in range(moves):
        await until_idle(running)
        gid = GroupId(3 - gid)
        begun, cpu_before = time.perf_counter(), sum(map(cpu_seconds, running.pids))
        await control.move(shard, gid)
        await watch.settled(gid)
        rates.append(mib / (time.perf_counter() - begun))
        cpu_ms.append((sum(map(cpu_seconds, running.pids)) - cpu_before) * 1000 / mib)
    await control.close()
    await transport.close()
    print(
        f"{mib} MiB of {value_bytes}-byte values: {median(rates):.1f} MiB/s "
        f"({min(rates):.1f} to {max(rates):.1f} in {moves} moves), "
        f"{median(cpu_ms):.0f} ms of CPU time per MiB on all nodes together",
        flush=True,
    )
    return {
        "MiB": mib,
        "value bytes": value_bytes,
        "MiB/s": median(rates),
        "slowest, MiB/s": min(rates),
        "CPU ms per MiB": median(cpu_ms),
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("sizes", nargs="*", type=int, default=[1, 64])
    parser.add_argument("--moves", type=int, default=10)
    parser.add_argument("--rate", type=float, default=2000.0)
    parser.add_argument("--budget", type=int, default=100, help="the higher move budget, in %%")
    parser.add_argument(
        "--idle", action="store_true", help="measure the transfer rate, without load"
    )
    parser.add_argument("--base-port", default=str(BASE_PORT))
    asked = parser.parse_args()
    flags = ("--groups", "2", "--base-port", asked.base_port)
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        if asked.idle:
            rows = []
            for value_bytes in IDLE_VALUE_BYTES:
                with cluster(*flags) as running:
                    moving = transfer_rate(running, max(asked.sizes), value_bytes, asked.moves)
                    rows.append(runner.run(moving))
        else:
            with cluster(*flags) as running:
                rows = runner.run(run(running, asked.sizes, asked.moves, asked.rate, asked.budget))
    save("transfer" if asked.idle else "handover", asked, rows=rows)


if __name__ == "__main__":
    main()
