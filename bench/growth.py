"""Measure how throughput and memory usage change with the number of keys.

The benchmark runs two clusters, each with three nodes and one group. One stays at 10,000 keys and
the other grows in steps. At each step, the same loads alternate between the clusters, so that
variations in the machine's speed affect both. The result is the ratio within a round.

- The clusters are filled with ordinary concurrent puts. The benchmark then waits for LevelDB to
  finish the resulting compactions.
- While one cluster is measured, the other is paused with SIGSTOP. Each cluster therefore has the
  whole machine, and its compactions count toward its own time.
- A read-only load makes LevelDB compact all its tables once, which takes a minute with 5 million
  keys. `--reads-first` sets the length of a read warm-up for this.
- Memory means anonymous memory (`RssAnon`). Mapped tables are reported separately, because the
  kernel can reclaim them.

Examples:

    python -m bench.growth                         # 10,000 and 200,000 keys: 2 to 3 minutes
    python -m bench.growth --keys 1000000
    python -m bench.growth --keys 1000000 5000000 --seconds 10     # 30 minutes
"""

import argparse
import asyncio
import os
import signal
import time
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any, Final

from bench.cluster import Running, cluster
from bench.measuring import cpu_seconds, median, memory_megabytes, save
from shardkv import aio
from shardkv.cli.bench import BenchSummary, Measurements, ValueGenerator, Workload, measure
from shardkv.datadir.disk_space import directory_bytes
from shardkv.process.event_loop import loop_factory
from shardkv.store.async_store import AsyncStore

SMALL: Final = 10_000
IN_FLIGHT: Final = 1_000
"""Number of puts in flight while a cluster is filled, which is the capacity of one frame."""
MEGABYTE: Final = 1e6
SETTLED_CORES: Final = 0.1
"""Compaction is considered finished when the nodes' total CPU usage is below this, in cores."""
LOOK_SECONDS: Final = 2.0
SETTLE_SECONDS_MAX: Final = 900.0


def on_the_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the event loop implementation that the nodes use."""
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        return runner.run(work)


async def fill(kv: AsyncStore, first: int, end: int, value_bytes: int, prefix: bytes) -> float:
    """Write the keys numbered `[first, end)`, named as in `shardkv.cli.bench`.

    Returns:
        The elapsed time in seconds.
    """
    begun = time.monotonic()
    values = ValueGenerator(Random(end), value_bytes)
    numbers = iter(range(first, end))

    async def some() -> None:
        for number in numbers:
            await kv.put(b"%s%d" % (prefix, number), values.next_value())

    await asyncio.gather(*(some() for _ in range(IN_FLIGHT)))
    return time.monotonic() - begun


async def loaded(running: Running, load: Workload, rng: Random) -> Measurements:
    async with aio.connect(running.endpoints, timeout=60) as kv:
        warm = [kv.put(load.prefix + b"warm/%d" % n, b"") for n in range(load.clients)]
        await asyncio.gather(*warm)  # Open sessions and connections before measuring.
        return await measure(kv, load, rng)


async def filled(running: Running, first: int, end: int, load: Workload) -> float:
    async with aio.connect(running.endpoints, timeout=120) as kv:
        return await fill(kv, first, end, load.value_bytes, load.prefix)


def settle(running: Running) -> float:
    """Wait until the nodes are idle, and return the elapsed time in seconds."""
    begun = time.monotonic()
    while time.monotonic() < begun + SETTLE_SECONDS_MAX:
        before = _computed(running)
        time.sleep(LOOK_SECONDS)
        if _computed(running) - before < SETTLED_CORES * LOOK_SECONDS:
            break
    return time.monotonic() - begun


def _computed(running: Running) -> float:
    return sum(cpu_seconds(pid) for pid in _pids(running))


def _pids(running: Running) -> list[int]:
    return [running.pid(number) for number in range(len(running.pids))]


@contextmanager
def standing_still(running: Running) -> Iterator[None]:
    """Pause all nodes, including their background work, for the duration of the block."""
    for pid in _pids(running):
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in _pids(running):
            os.kill(pid, signal.SIGCONT)


def memory(running: Running) -> dict[str, list[float]]:
    """Return each node's anonymous, mapped and peak memory, in MB."""
    pids = _pids(running)
    return {
        "anonymous": [memory_megabytes(pid) for pid in pids],
        "mapped": [memory_megabytes(pid, "RssFile") for pid in pids],
        "most": [memory_megabytes(pid, "VmHWM") for pid in pids],
    }


def disk_megabytes(running: Running) -> dict[str, float]:
    """Return the sizes of the first node's two databases, in MB."""
    node = running.directory(0)
    return {name: directory_bytes(node / name) / MEGABYTE for name in ("data", "log")}


def step(
    small: Running, grown: Running, keys: int, options: argparse.Namespace, rng: Random
) -> dict[str, Any]:
    """Measure both clusters alternately under the same loads."""
    row: dict[str, Any] = {"keys": keys, "loads": []}
    for gets in (0.0, 1.0):
        if gets and keys > SMALL and options.reads_first:
            reads = Workload(
                clients=options.clients, seconds=options.reads_first, gets=1.0, keys=keys,
                value_bytes=options.size,
            )  # fmt: skip
            with standing_still(small):
                on_the_loop(loaded(grown, reads, rng))
        rounds: list[dict[str, Any]] = []
        for _ in range(options.rounds):
            found = {}
            for name, running, other, held in (
                ("small", small, grown, SMALL),
                ("grown", grown, small, keys),
            ):
                load = Workload(
                    clients=options.clients, seconds=options.seconds, gets=gets, keys=held,
                    value_bytes=options.size,
                )  # fmt: skip
                with standing_still(other):
                    measured = on_the_loop(loaded(running, load, rng))
                found[name] = BenchSummary.of(measured).as_dict()
            rounds.append(found)
        row["loads"].append({"gets": gets, "rounds": rounds})
        share = relative_rate(row["loads"][-1])[0]
        rates = [median(one[name]["per_second"] for one in rounds) for name in ("small", "grown")]
        print(
            f"  {'gets' if gets else 'puts'} at {keys:,} keys: {rates[1]:,.0f}/s, "
            f"{share:.2f} of the {rates[0]:,.0f}/s at {SMALL:,}",
            flush=True,
        )
    row["memory_mb"], row["disk_mb"] = memory(grown), disk_megabytes(grown)
    anonymous = row["memory_mb"]["anonymous"]
    print(f"  anonymous memory of the nodes: {', '.join(f'{mb:.0f}' for mb in anonymous)} MB")
    return row


def relative_rate(load: Mapping[str, Any]) -> tuple[float, float, float]:
    """Return the large store's rate divided by the small one's: overall, lowest and highest.

    The overall figure is a ratio of sums, because a median would hide occasional compactions.
    """
    pairs = [(one["grown"]["per_second"], one["small"]["per_second"]) for one in load["rounds"]]
    shares = [large / small for large, small in pairs]
    overall = sum(large for large, _ in pairs) / sum(small for _, small in pairs)
    return overall, min(shares), max(shares)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", nargs="+", type=int, default=[200_000])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.5, help="length of each measurement")
    parser.add_argument("--reads-first", type=float, default=0, metavar="SECONDS")
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--size", type=int, default=256, help="value size in bytes")
    parser.add_argument("--out", default="growth", help="name of the result file")
    options = parser.parse_args(arguments)
    rng, rows = Random(1), []
    load = Workload(clients=options.clients, seconds=0, value_bytes=options.size)
    with cluster("--groups", "1") as small, cluster("--groups", "1") as grown:
        on_the_loop(filled(small, 0, SMALL, load))
        empty = memory(grown)
        held = 0
        for keys in (SMALL, *sorted(options.keys)):
            seconds = on_the_loop(filled(grown, held, keys, load))
            rate = (keys - held) / seconds
            print(f"filled to {keys:,} keys in {seconds:.1f} s, {rate:,.0f} puts/s", flush=True)
            held = keys
            settled = settle(grown)
            print(f"  compaction finished after another {settled:.0f} s", flush=True)
            row = step(small, grown, keys, options, rng)
            filled_in = {"fill_seconds": seconds, "fill_per_second": rate}
            rows.append({**row, **filled_in, "settle_seconds": settled})
    save(options.out, options, empty_mb=empty, rows=rows)


if __name__ == "__main__":
    main()
