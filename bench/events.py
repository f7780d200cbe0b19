"""Measure restarts, the addition of a replica, and latency during compaction.

The cluster has three nodes and one group, with fsync enabled.

- `restart` stops a node that holds many keys, with SIGKILL or SIGTERM, and restarts it. It measures
  the time from process start until the node is ready, and until it has applied all committed
  entries.
- `newcomer` adds a replica on a new node. It measures the time from `ctl add-replica` until the
  replica is a voter.
- `compaction` sends puts at a fixed rate while the Raft logs are truncated and LevelDB flushes and
  compacts tables. Puts that overlap a flush or compaction on any node, according to LevelDB's info
  logs, are compared with the other puts of the same run.

Examples:

    python -m bench.events                           # everything, with 200,000 keys: 3 minutes
    python -m bench.events --keys 1000000 --seconds 60
    python -m bench.events --only restart
"""

import argparse
import asyncio
import contextlib
import re
import signal
import subprocess
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from random import Random
from typing import Any, Final

from bench.cluster import PROGRAM, Running, cluster
from bench.growth import filled, on_the_loop
from bench.measuring import median, quantile, save
from shardkv import aio
from shardkv.cli.bench import ValueGenerator, Workload
from shardkv.errors import ShardKVError
from shardkv.store.async_store import AsyncStore

EVENTS: Final = ("restart", "newcomer", "compaction")
READY_SECONDS_MAX: Final = 120.0
LOOK_SECONDS: Final = 0.02
TICK_SECONDS: Final = 0.005
WARM_SECONDS: Final = 2.0


@dataclass
class Spans:
    """A load generator that records the start and end of each put, as `time.time()` values."""

    done: list[tuple[float, float]] = field(default_factory=list)
    errors: int = 0
    stopped: bool = False

    async def put(self, kv: AsyncStore, key: bytes, value: bytes) -> None:
        began = time.time()
        try:
            await kv.put(key, value)
        except ShardKVError:
            self.errors += 1
        else:
            self.done.append((began, time.time()))

    async def closed_loops(self, kv: AsyncStore, load: Workload, rng: Random) -> None:
        """Run `load.clients` closed-loop clients until `stopped` is set."""
        values = ValueGenerator(rng, load.value_bytes)

        async def client() -> None:
            while not self.stopped:
                await self.put(
                    kv, b"%s%d" % (load.prefix, rng.randrange(load.keys)), values.next_value()
                )

        await asyncio.gather(*(client() for _ in range(load.clients)))

    async def at_a_rate(self, kv: AsyncStore, load: Workload, rate: float, rng: Random) -> None:
        """Send `rate` puts per second for `load.seconds`, regardless of latency (open loop)."""
        values, tasks = ValueGenerator(rng, load.value_bytes), set[asyncio.Task[None]]()
        begun, sent = time.perf_counter(), 0
        while (passed := time.perf_counter() - begun) < load.seconds:
            for _ in range(int(passed * rate) - sent):
                key = b"%s%d" % (load.prefix, rng.randrange(load.keys))
                task = asyncio.ensure_future(self.put(kv, key, values.next_value()))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
                sent += 1
            await asyncio.sleep(TICK_SECONDS)
        await asyncio.gather(*tasks)


async def _until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + READY_SECONDS_MAX
    while True:
        with contextlib.suppress(LookupError, OSError):
            if condition():
                return
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out after {READY_SECONDS_MAX:g} s waiting for a node")
        await asyncio.sleep(LOOK_SECONDS)


def _applied(running: Running, number: int) -> int:
    return int(next(g for g in running.state(number)["groups"] if g["gid"] == 1)["applied"])


# Restart


async def restarts(running: Running, options: argparse.Namespace) -> dict[str, Any]:
    """Restart the nodes one at a time, with SIGKILL and with SIGTERM."""
    found: dict[str, list[dict[str, float]]] = {"SIGKILL": [], "SIGTERM": []}
    for turn in range(options.restarts):
        for how, rows in found.items():
            number = (turn + (how == "SIGTERM")) % len(running.pids)
            rows.append(await _restarted(running, number, signal.Signals[how]))
    for how, rows in found.items():
        ready = [row["ready"] for row in rows]
        print(
            f"  ready after {how} with {options.keys:,} keys: median {median(ready):.2f} s, "
            f"{min(ready):.2f} to {max(ready):.2f}; caught up after "
            f"{median(row['caught_up'] for row in rows):.2f} s",
            flush=True,
        )
    return {"keys": options.keys, "seconds": found}


async def _restarted(running: Running, number: int, how: signal.Signals) -> dict[str, float]:
    await asyncio.to_thread(running.kill, number, how)
    others = [other for other in range(len(running.pids)) if other != number]
    committed = max([_applied(running, other) for other in others])
    begun = time.monotonic()
    running.start(number)
    await _until(lambda: running.state(number)["ready"])
    ready = time.monotonic() - begun
    await _until(lambda: _applied(running, number) >= committed)
    return {"ready": ready, "caught_up": time.monotonic() - begun}


# Adding a replica


async def newcomer(running: Running, options: argparse.Namespace) -> dict[str, Any]:
    """Add a replica of group 1 on a new node, n4, and then remove it."""
    directory = running.data / "n4"
    join = ",".join(running.endpoints)
    # Otherwise, the cluster would give n4 its share of the shards during the measurement.
    await asyncio.to_thread(_shardkv, "ctl", "growth", "off", "--endpoints", join)
    words = ("init", "--data", str(directory), "--node", "n4", "--join", join)
    await asyncio.to_thread(_shardkv, *words)
    running.adopt(3, directory)
    host, _, port = running.endpoints[0].rpartition(":")
    address = f"{host}:{int(port) + 30}"
    fourth = Running((*running.endpoints, address), running.pids, running.data)
    # A node without replicas has no configuration and is not ready, so wait only until it runs.
    await _until(lambda: fourth.state(3)["state"] == "running")
    begun = time.monotonic()
    await asyncio.to_thread(_shardkv, "ctl", "add-replica", "1", "n4", "--endpoints", join)
    seconds = time.monotonic() - begun
    megabytes = options.keys * options.size / 1e6
    print(
        f"  a new replica received {options.keys:,} keys and became a voter in {seconds:.1f} s "
        f"({megabytes / seconds:.0f} MB/s of values)",
        flush=True,
    )
    await asyncio.to_thread(_shardkv, "ctl", "remove-replica", "1", "n4", "--endpoints", join)
    running.kill(3)
    return {"keys": options.keys, "seconds": seconds}


def _shardkv(*words: str) -> None:
    subprocess.run([*PROGRAM, *words], check=True, capture_output=True)


# Compaction

_LINE: Final = re.compile(r"(\d{4}/\d\d/\d\d-\d\d:\d\d:\d\d\.\d+) \S+ (.*)")
_BEGINS: Final = {"flush": re.compile(r"Level-0 table #\d+: started"),
                  "merge": re.compile(r"Compacting \d+@\d")}  # fmt: skip
_ENDS: Final = {"flush": re.compile(r"Level-0 table #\d+: \d+ bytes"),
                "merge": re.compile(r"Compacted \d+@\d")}  # fmt: skip


def busy_times(log: Path) -> Iterator[tuple[str, float, float]]:
    """Yield the intervals of flushes ("flush") and compactions ("merge") in a LevelDB info log."""
    begun: dict[str, float] = {}
    for line in log.read_text(errors="replace").splitlines():
        parts = _LINE.match(line)
        if parts is None:
            continue
        moment = datetime.strptime(parts[1], "%Y/%m/%d-%H:%M:%S.%f").timestamp()
        for kind in ("flush", "merge"):
            if _BEGINS[kind].match(parts[2]):
                begun[kind] = moment
            elif _ENDS[kind].match(parts[2]) and kind in begun:
                yield kind, begun.pop(kind), moment


async def compaction(running: Running, options: argparse.Namespace) -> dict[str, Any]:
    """Send puts at half the maximum throughput, for long enough to trigger compactions."""
    rng = Random(3)
    async with aio.connect(running.endpoints, timeout=60) as kv:
        capacity = Spans()
        load = Workload(
            clients=100, seconds=options.seconds, keys=options.keys, value_bytes=options.big
        )
        loading = asyncio.ensure_future(capacity.closed_loops(kv, load, rng))
        await asyncio.sleep(WARM_SECONDS)
        capacity.stopped = True
        await loading
        rate = options.rate or 0.5 * len(capacity.done) / WARM_SECONDS
        spans, begun = Spans(), time.time()
        await spans.at_a_rate(kv, load, rate, rng)
    times = [
        (kind, begin, end)
        for number in range(len(running.pids))
        for database in ("data", "log")
        for kind, begin, end in busy_times(running.directory(number) / database / "LOG")
        if end > begun
    ]
    took = {"quiet": list[float](), "flush": list[float](), "merge": list[float]()}
    marks = {kind: _joined([(b, e) for k, b, e in times if k == kind]) for kind in _BEGINS}
    for began, ended in spans.done:
        milliseconds = (ended - began) * 1000
        kinds = [kind for kind, spells in marks.items() if _overlaps(spells, began, ended)]
        for kind in kinds or ["quiet"]:
            took[kind].append(milliseconds)
    rows = {
        kind: {
            "puts": len(all_), "p50_ms": quantile(all_, 0.5), "p99_ms": quantile(all_, 0.99),
            "p999_ms": quantile(all_, 0.999), "max_ms": max(all_, default=0.0),
            "times": sum(1 for k, _, _ in times if k == kind),
            "seconds": sum(e - b for b, e in marks.get(kind, [])),
        }
        for kind, all_ in took.items()
    }  # fmt: skip
    for kind, row in rows.items():
        print(
            f"  {kind:5}: {row['puts']:7,} puts, p50 {row['p50_ms']:.2f} ms, p99 "
            f"{row['p99_ms']:.2f} ms, max {row['max_ms']:.1f} ms; {row['times']} intervals, "
            f"{row['seconds']:.1f} s in total",
            flush=True,
        )
    ratio = {
        kind: rows[kind]["p99_ms"] / rows["quiet"]["p99_ms"]
        for kind in _BEGINS
        if rows[kind]["puts"] and rows["quiet"]["puts"]
    }
    words = ", ".join(f"{kind} {one:.2f} x" for kind, one in ratio.items())
    print(f"  p99 relative to quiet periods, at {rate:,.0f} puts/s: {words}", flush=True)
    return {"rate": rate, "value_bytes": options.big, "rows": rows, "p99_ratio": ratio}


def _joined(spells: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """Merge overlapping time intervals."""
    joined: list[tuple[float, float]] = []
    for begin, end in sorted(spells):
        if joined and begin <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], end)
        else:
            joined.append((begin, end))
    return joined


def _overlaps(spells: Sequence[tuple[float, float]], begin: float, end: float) -> bool:
    """Return whether an interval overlaps any of `spells`, which must be sorted and disjoint."""
    place = bisect_left(spells, (end, 0.0))
    return place > 0 and spells[place - 1][1] >= begin


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=EVENTS, default=list(EVENTS))
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--size", type=int, default=256, help="value size in bytes")
    parser.add_argument("--restarts", type=int, default=3, help="restarts per signal")
    parser.add_argument("--seconds", type=float, default=30.0, help="length of the compaction run")
    parser.add_argument("--big", type=int, default=1000, help="value bytes in the compaction run")
    parser.add_argument("--rate", type=float, help="puts/s in that run (default: half the maximum)")
    parser.add_argument("--out", default="events", help="name of the result file")
    options = parser.parse_args(arguments)
    measures = {"restart": restarts, "newcomer": newcomer, "compaction": compaction}
    found: dict[str, Any] = {}
    with cluster("--groups", "1") as running:
        load = Workload(clients=1, seconds=0, value_bytes=options.size)
        seconds = on_the_loop(filled(running, 0, options.keys, load))
        print(f"filled with {options.keys:,} keys in {seconds:.1f} s", flush=True)
        for event in options.only:
            print(event)
            found[event] = on_the_loop(measures[event](running, options))
    save(options.out, options, **found)


if __name__ == "__main__":
    main()
