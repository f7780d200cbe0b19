"""Measure how long a prefix delete takes, and how it affects another client's latency.

    python -m bench.range_delete [--keys 1000000] [--seconds 10]

The cluster has three nodes and two groups, with fsync enabled. One client alternates puts and gets
on unrelated keys: before the delete, during it, and afterward. The result compares its p99 during
the delete with its p99 in the two other periods.
"""

import argparse
import asyncio
import time
from collections.abc import Awaitable
from typing import Final

from bench.cluster import Running, cluster
from bench.measuring import cpu_seconds, quantile, save
from shardkv import Put, aio
from shardkv.limits import BATCH_OPERATIONS_MAX

VALUE: Final = bytes(100)
LOADED_AT_ONCE: Final = 16_384
PAUSE_SECONDS: Final = 0.002
"""The other client's pause between two requests."""


async def load(kv: aio.Store, count: int) -> None:
    """Write the keys in single-shard batches, which is the fastest way."""
    for first in range(0, count, LOADED_AT_ONCE):
        keys = [b"old/%09d" % n for n in range(first, min(count, first + LOADED_AT_ONCE))]
        by_shard: dict[int, list[Put]] = {}
        for key, shard in zip(keys, await kv.shards_of(keys), strict=True):
            by_shard.setdefault(shard, []).append(Put(key, VALUE))
        await asyncio.gather(
            *[
                kv.batch(puts[at : at + BATCH_OPERATIONS_MAX], timeout=60)
                for puts in by_shard.values()
                for at in range(0, len(puts), BATCH_OPERATIONS_MAX)
            ]
        )


async def latencies(kv: aio.Store, during: Awaitable[object]) -> list[float]:
    """Alternate puts and gets until `during` is done, and return their latencies in ms."""
    task = asyncio.ensure_future(during)
    took: list[float] = []
    while not task.done():
        key, begun = f"live/{len(took) // 2 % 500}", time.perf_counter()
        await (kv.get(key) if len(took) % 2 else kv.put(key, VALUE))
        took.append((time.perf_counter() - begun) * 1e3)
        await asyncio.sleep(PAUSE_SECONDS)
    task.result()
    return took


async def measure(running: Running, keys: int, seconds: float) -> dict[str, float]:
    async with aio.connect(running.endpoints) as kv, aio.connect(running.endpoints) as other:
        await load(kv, keys)
        await latencies(other, asyncio.sleep(seconds / 2))  # Lets compaction finish.
        usual = await latencies(other, asyncio.sleep(seconds))
        begun, cpu = time.perf_counter(), sum(map(cpu_seconds, running.pids))
        deleting = asyncio.create_task(kv.delete_prefix("old/"))
        disturbed = await latencies(other, deleting)
        took, cpu = time.perf_counter() - begun, sum(map(cpu_seconds, running.pids)) - cpu
        usual += await latencies(other, asyncio.sleep(seconds))
    if deleting.result() != keys:
        raise RuntimeError(f"deleted {deleting.result()} keys instead of {keys}")
    return {
        "seconds": took,
        "node_cpu_seconds": cpu,
        "usual_p50_ms": quantile(usual, 0.5),
        "during_p50_ms": quantile(disturbed, 0.5),
        "usual_p99_ms": quantile(usual, 0.99),
        "during_p99_ms": quantile(disturbed, 0.99),
        "p99_ratio": quantile(disturbed, 0.99) / quantile(usual, 0.99),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=10.0, help="length of each idle period")
    options = parser.parse_args()
    with cluster("--groups", "2") as running:
        figures = asyncio.run(measure(running, options.keys, options.seconds))
    for name, figure in figures.items():
        print(f"{name:18}{figure:8.2f}")
    save("range-delete", options, **figures)


if __name__ == "__main__":
    main()
