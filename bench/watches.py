"""Measure the delivery latency of change events and the overhead of watches.

    python -m bench.watches [--watchers 100] [--rate 1000] [--rounds 3] [--seconds 3] [--many 1000]

The cluster has three nodes and one group. One process writes and another watches. There are three
measurements:

- Latency from the start of a put, including its commit, until each watcher receives the event. The
  watchers follow one prefix while puts run at a fixed rate. They either share one client, which
  polls once for all of them, or have one client each. Either 1 put in 100 or every put goes to a
  watched key. Rounds alternate with etcd, where one program writes and watches at the leader.
- The leader's memory and idle CPU usage with 1,000 watches on distinct prefixes.
- Put throughput with and without a watch on unrelated keys, alternating within one run.
"""

import argparse
import asyncio
import contextlib
import sys
import time
from typing import Any, Final

from bench.cluster import Running, cluster
from bench.growth import on_the_loop
from bench.measuring import cpu_seconds, median, memory_megabytes, quantile, save
from bench.peers import etcd
from bench.stores import OURS
from shardkv import aio
from shardkv.cli.bench import Workload
from shardkv.client.watches import Watch
from shardkv.store.async_store import AsyncStore

WATCHED: Final = "watched/"
CASES: Final = ((100, False), (1, False), (100, True))
"""Pairs of (puts per watched put, whether each watcher has its own client)."""
TURNS: Final = 7
REST_SECONDS: Final = 10.0
"""How long the CPU usage of idle watches is measured."""

Figures = dict[str, Any]


async def write(endpoints: str, rate: float, share: int, seconds: float) -> None:
    """Put timestamps at a fixed rate. One put in `share` goes to a watched key."""
    async with aio.connect(endpoints) as kv:
        loop = asyncio.get_running_loop()
        begun, tasks = loop.time(), []
        for number in range(int(rate * seconds)):
            await asyncio.sleep(max(0.0, begun + number / rate - loop.time()))
            key = f"{WATCHED if number % share == 0 else 'other/'}{number % 1_000}"
            tasks.append(loop.create_task(kv.put(key, repr(time.time()))))
        await asyncio.gather(*tasks)


async def reached(
    running: Running, watchers: int, rate: float, share: int, seconds: float, *, apart: bool
) -> Figures:
    """Measure the latency from each put until each watcher receives its event."""
    found: list[float] = []

    async def listen(kv: AsyncStore) -> None:
        async for change in kv.watch(WATCHED):
            assert change.value is not None
            found.append(time.time() - float(change.value))

    async with contextlib.AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(aio.connect(running.endpoints))
            for _ in range(watchers if apart else 1)
        ]
        listening = [
            asyncio.create_task(listen(clients[number % len(clients)]))
            for number in range(watchers)
        ]
        await asyncio.sleep(2.0)
        before = [cpu_seconds(pid) for pid in running.pids]
        words = [",".join(running.endpoints), str(rate), str(share), str(seconds)]
        writer = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "bench.watches", "--write", *words
        )
        await writer.wait()
        await asyncio.sleep(0.5)
        spent = [cpu_seconds(pid) - b for pid, b in zip(running.pids, before, strict=True)]
        for task in listening:
            task.cancel()
        await asyncio.wait(listening)
    return {
        "p50_ms": quantile(found, 0.5) * 1e3,
        "p99_ms": quantile(found, 0.99) * 1e3,
        "told_each": len(found) / watchers,
        "busiest_node": max(spent) / seconds,
    }


async def reached_theirs(
    peer: etcd.GoClient, watchers: int, rate: float, share: int, seconds: float, *, apart: bool
) -> Figures:
    connections = str(watchers if apart else 1)
    asking = peer.asked(
        "watches", "-rate", str(rate), "-share", str(share), "-connections", connections
    )
    found = await asyncio.to_thread(asking.with_cpu, Workload(clients=watchers, seconds=seconds))
    nodes = [us for name, us in found["cpu_us"].items() if name != "client"]
    return {
        "p50_ms": found["p50_ms"],
        "p99_ms": found["p99_ms"],
        "told_each": found["operations"] / watchers,
        "busiest_node": max(nodes) * found["operations"] / 1e6 / seconds,
    }


async def soon(
    running: Running, peer: etcd.GoClient | None, options: argparse.Namespace
) -> list[Figures]:
    """Measure event latency on shardkv and etcd in alternating rounds."""
    rows: list[Figures] = []
    for share, apart in CASES:
        how = (options.watchers, options.rate, share, options.seconds)
        seen: dict[str, list[Figures]] = {}
        for _ in range(options.rounds):
            seen.setdefault(OURS, []).append(await reached(running, *how, apart=apart))
            if peer is not None:
                found = await reached_theirs(peer, *how, apart=apart)
                seen.setdefault(etcd.NAME, []).append(found)
        for store, rounds in seen.items():
            rows.append({"share": share, "apart": apart, "store": store, "rounds": rounds})
            p50, p99, events, busiest = (median(one[n] for one in rounds) for n in rounds[0])
            print(
                f"{store:8} {options.watchers} watchers "
                f"({'separate clients' if apart else 'shared client'}), "
                f"{options.rate:g} writes/s, 1 in {share} watched: p50 {p50:.1f} ms, "
                f"p99 {p99:.1f} ms; {events:.0f} events per watcher; the busiest node uses "
                f"{busiest:.0%} of a core",
                flush=True,
            )
    return rows


async def many(running: Running, watches: int) -> Figures:
    """Measure the leader's memory and CPU overhead for `watches` idle watches."""
    leader = running.leader()
    before = memory_megabytes(running.pid(leader))
    async with aio.connect(running.endpoints) as kv:
        begun = time.monotonic()
        held = []
        for at in range(0, watches, 100):
            some = range(at, min(at + 100, watches))
            held += await asyncio.gather(*[_watch(kv, f"many/{number}/") for number in some])
        took = time.monotonic() - begun
        await asyncio.sleep(3.0)
        after = memory_megabytes(running.pid(leader))
        cpu = cpu_seconds(running.pid(leader))
        await asyncio.sleep(REST_SECONDS)
        cpu = cpu_seconds(running.pid(leader)) - cpu
        begun = time.monotonic()
        await kv.put(f"many/{watches - 1}/x", "1")
        await anext(held[-1])
        heard = (time.monotonic() - begun) * 1e3
    found = {
        "watches": watches,
        "began_seconds": took,
        "memory_mb": after - before,
        "core_share_at_rest": cpu / REST_SECONDS,
        "heard_ms": heard,
    }
    print(
        f"{watches} watches started in {took:.1f} s; the leader's memory grew by "
        f"{after - before:.1f} MB, {(after - before) * 1e3 / watches:.1f} KB each; idle CPU "
        f"usage {cpu / REST_SECONDS:.1%} of a core; event latency {heard:.1f} ms",
        flush=True,
    )
    return found


async def _watch(kv: AsyncStore, prefix: str) -> Watch:
    return await kv.watch(prefix)


async def puts(kv: AsyncStore, seconds: float) -> float:
    """Return puts per second with 100 puts in flight."""
    loop = asyncio.get_running_loop()
    begun, done = loop.time(), 0

    async def client(number: int) -> None:
        nonlocal done
        while loop.time() < begun + seconds:
            await kv.put(f"put/{number}", bytes(256))
            done += 1

    await asyncio.gather(*[client(number) for number in range(100)])
    return done / (loop.time() - begun)


async def compare(running: Running) -> list[float]:
    """Return the ratios of put throughput with and without a watch on unrelated keys."""
    ratios = []
    async with aio.connect(running.endpoints) as kv, aio.connect(running.endpoints) as other:
        await puts(kv, 2.0)
        for _ in range(TURNS):
            alone = await puts(kv, 1.0)
            async with other.watch("elsewhere/"):
                watched = await puts(kv, 1.0)
            ratios.append(watched / alone)
    print(
        f"relative put throughput with a watch on other keys: x{median(ratios):.3f} "
        f"({min(ratios):.3f} to {max(ratios):.3f})"
    )
    return ratios


async def run(
    running: Running, peer: etcd.GoClient | None, options: argparse.Namespace
) -> dict[str, Any]:
    return {
        "rows": await soon(running, peer, options),
        "many": await many(running, options.many),
        "puts_beside": await compare(running),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--watchers", type=int, default=100)
    parser.add_argument("--rate", type=float, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="length of each round")
    parser.add_argument("--many", type=int, default=1000)
    parser.add_argument("--write", nargs=4, help=argparse.SUPPRESS)
    parser.add_argument("--out", default="watches", help="name of the result file")
    options = parser.parse_args()
    if options.write:
        endpoints, rate, share, seconds = options.write
        on_the_loop(write(endpoints, float(rate), int(share), float(seconds)))
        return
    with contextlib.ExitStack() as stack:
        running = stack.enter_context(cluster("--groups", "1"))
        peer = None if etcd.missing() else stack.enter_context(etcd.started())
        found = on_the_loop(run(running, peer, options))
    save(options.out, options, **found, **etcd.versions())


if __name__ == "__main__":
    main()
