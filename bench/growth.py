"""Does a store get slower, or take more memory, the more keys it has?

There are two clusters of three nodes, with one group each. One keeps 10,000 keys, and the other one
grows step by step. At each step both get the same loads in turns, so that good and bad minutes of
the machine fall on both: what counts is the ratio within a round.

- A store is filled as a user would do it, by a clerk's puts, many of them in flight. Then LevelDB
  gets the time to finish the merging that follows.
- While one cluster is measured, the other is stopped (SIGSTOP). So each has the machine to itself,
  and the merging that its puts cause falls into its own time.
- While there are only reads, they make LevelDB merge all its tables once, which takes a minute at
  five million keys. `--reads-first` is how long they may do that before they are measured.
- Memory is anonymous memory (`RssAnon`). Mapped tables are told separately, since the kernel takes
  them back when it needs room.

    python -m bench.growth                         10 k and 200 k keys: two or three minutes
    python -m bench.growth --keys 1000000
    python -m bench.growth --keys 1000000 5000000 --seconds 10     half an hour
"""

import argparse
import asyncio
import os
import signal
import time
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from random import Random
from typing import Any, Final, TypeVar

from bench.cluster import Running, cluster
from bench.measuring import cpu_seconds, median, memory_megabytes, save
from shardkv import aio
from shardkv.cli.bench import BenchSummary, Measurements, ValueGenerator, Workload, measure
from shardkv.client.clerk import Clerk
from shardkv.process.run import loop_factory

SMALL: Final = 10_000
IN_FLIGHT: Final = 1_000
"""How many puts are under way while a store is filled: as many as one frame takes."""
MEGABYTE: Final = 1e6
SETTLED_CORES: Final = 0.1
"""If all nodes together use less than this, in cores, they have finished merging."""
LOOK_SECONDS: Final = 2.0
SETTLE_SECONDS_MAX: Final = 900.0

T = TypeVar("T")


def on_the_loop(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on the same kind of loop as nodes do."""
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        return runner.run(work)


async def fill(kv: Clerk, first: int, end: int, value_bytes: int, prefix: bytes) -> float:
    """Put the keys of numbers `[first, end)`, as `shardkv.cli.bench` names them.

    Returns:
        How many seconds that took.
    """
    begun = time.monotonic()
    values = ValueGenerator(Random(end), value_bytes)
    numbers = iter(range(first, end))

    async def some() -> None:
        for number in numbers:
            await kv.put(b"%s%d" % (prefix, number), values.draw())

    await asyncio.gather(*(some() for _ in range(IN_FLIGHT)))
    return time.monotonic() - begun


async def loaded(running: Running, load: Workload, rng: Random) -> Measurements:
    async with aio.connect(running.endpoints, timeout=60) as kv:
        warm = [kv.put(load.prefix + b"warm/%d" % n, b"") for n in range(load.clients)]
        await asyncio.gather(*warm)  # open sessions and connections first: they are not measured
        return await measure(kv, load, rng)


async def filled(running: Running, first: int, end: int, load: Workload) -> float:
    async with aio.connect(running.endpoints, timeout=120) as kv:
        return await fill(kv, first, end, load.value_bytes, load.prefix)


def settle(running: Running) -> float:
    """Wait until the nodes have nothing left to do; returns how long that took."""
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
    """Stop all nodes for the time of the block, so that they do no background work either."""
    for pid in _pids(running):
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in _pids(running):
            os.kill(pid, signal.SIGCONT)


def memory(running: Running) -> dict[str, list[float]]:
    """The memory of each node, by kind, in MB."""
    pids = _pids(running)
    return {
        "anonymous": [memory_megabytes(pid) for pid in pids],
        "mapped": [memory_megabytes(pid, "RssFile") for pid in pids],
        "most": [memory_megabytes(pid, "VmHWM") for pid in pids],
    }


def disk_megabytes(running: Running) -> dict[str, float]:
    """The size of the first node's two databases, in MB."""
    sizes = {}
    for name in ("data", "log"):
        files = (running.directory(0) / name).rglob("*")
        sizes[name] = sum(file.stat().st_size for file in files if file.is_file()) / MEGABYTE
    return sizes


def step(
    small: Running, grown: Running, keys: int, options: argparse.Namespace, rng: Random
) -> dict[str, Any]:
    """Measure both stores under the same loads, in turns."""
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
    parser.add_argument("--seconds", type=float, default=1.5, help="of each measurement")
    parser.add_argument("--reads-first", type=float, default=0, metavar="SECONDS")
    parser.add_argument("--clients", type=int, default=100)
    parser.add_argument("--size", type=int, default=256, help="bytes of a value")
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
            print(f"  merged within {settled:.0f} s more", flush=True)
            row = step(small, grown, keys, options, rng)
            filled_in = {"fill_seconds": seconds, "fill_per_second": rate}
            rows.append({**row, **filled_in, "settle_seconds": settled})
    save(options.out, options, empty_mb=empty, rows=rows)


if __name__ == "__main__":
    main()
