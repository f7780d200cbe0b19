"""Measure the latency of lock handoff between clients.

    python -m bench.locks [--rounds 3] [--seconds 2] [--clients 2 4]

The shardkv cluster has three nodes and two groups, with fsync enabled. Rounds alternate with a
three-node etcd cluster, addressed at its leader. Several clients with separate connections compete
for one lock. The handoff latency runs from the call to `release` until the next holder's `acquire`
returns. `bench.matrix` measures a free lock.
"""

import argparse
import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from bench.cluster import Running, cluster
from bench.growth import on_the_loop
from bench.measuring import median, quantile, save
from bench.peers import etcd
from bench.stores import OURS
from shardkv import aio
from shardkv.cli.bench import Workload

PASSED_ON: Final = "holder to holder, {} clients"
HELD_SECONDS: Final = 0.05
"""How long each client holds the contended lock, so that the others are waiting on release."""

Round = Mapping[str, float]
Ask = Callable[[], Awaitable[Round]]


def _round(took: Sequence[float]) -> Round:
    """Summarize latencies in seconds as a count, and p50 and p99 in milliseconds."""
    p50, p99 = quantile(took, 0.5) * 1e3, quantile(took, 0.99) * 1e3
    return {"times": len(took), "p50_ms": p50, "p99_ms": p99}


async def passed_on(running: Running, clients: int, seconds: float) -> Round:
    """Measure the time from the release of a contended lock until the next client acquires it."""
    took: list[float] = []
    released = 0.0
    until = time.perf_counter() + seconds

    async def client() -> None:
        nonlocal released
        async with aio.connect(running.endpoints) as kv:
            while time.perf_counter() < until:
                lock = kv.lock("passed on")
                held = await lock.acquire()
                if released:
                    took.append(time.perf_counter() - released)
                await asyncio.sleep(HELD_SECONDS)
                released = time.perf_counter()
                await held.release()
                await lock.end(is_failing=True)

    await asyncio.gather(*[client() for _ in range(clients)])
    return _round(took)


async def theirs(peer: etcd.GoClient, clients: int, seconds: float) -> Round:
    load = Workload(clients=clients, seconds=seconds)
    found = (await asyncio.to_thread(peer.asked("passing").measure, load)).figures
    return {"times": found.operations, "p50_ms": found.p50_ms, "p99_ms": found.p99_ms}


def asks(
    running: Running, peer: etcd.GoClient | None, clients: Sequence[int], seconds: float
) -> Iterator[tuple[str, str, Ask]]:
    """Yield the label, the store name and the function of each measurement."""
    for several in clients:
        what = PASSED_ON.format(several)
        yield what, OURS, partial(passed_on, running, several, seconds)
        if peer is not None:
            yield what, etcd.NAME, partial(theirs, peer, several, seconds)


async def run(
    running: Running, peer: etcd.GoClient | None, options: argparse.Namespace
) -> list[dict[str, Any]]:
    async with aio.connect(running.endpoints) as kv:
        await kv.put("first", "x", ttl=1, timeout=60)  # Wait for the TTL feature level.
    every = list(asks(running, peer, options.clients, options.seconds))
    seen: list[list[Round]] = [[] for _ in every]
    for _ in range(options.rounds):
        for (_, _, ask), rounds in zip(every, seen, strict=True):
            rounds.append(await ask())
    rows = []
    for (what, store, _), rounds in zip(every, seen, strict=True):
        rows.append({"what": what, "store": store, "rounds": rounds})
        p50, p99 = (median(one[name] for one in rounds) for name in ("p50_ms", "p99_ms"))
        print(f"{what:28} {store:20} p50 {p50:6.1f} ms  p99 {p99:6.1f} ms")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--clients", nargs="+", type=int, default=[2, 4], help="contending clients")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="length of each measurement")
    parser.add_argument("--out", default="locks", help="name of the result file")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        running = stack.enter_context(cluster("--groups", "2"))
        peer = None if etcd.missing() else stack.enter_context(etcd.started())
        rows = on_the_loop(run(running, peer, options))
    save(options.out, options, rows=rows, **etcd.versions())


if __name__ == "__main__":
    main()
