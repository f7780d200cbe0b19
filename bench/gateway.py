"""Compare the CPU cost of SET and GET on the Redis gateway, our own clients and redis-server.

    python -m bench.gateway

This takes about two minutes, and then regenerates docs/performance.md. With `--out`, it leaves the
published results alone.

The benchmark measures CPU time, which is less sensitive to a busy machine than throughput. Each
round runs all loads back to back on one cluster, in an order that reverses from round to round. The
CPU time of redis-benchmark is excluded, but that of our own clients is included.
"""

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from random import randrange
from typing import Any, Final

from bench import report
from bench.builds import BenchmarkError, Build
from bench.cluster import BASE_PORT
from bench.generators.base import Generator, with_cpu
from bench.generators.blocking import blocking
from bench.measuring import about, cpu_seconds, save
from bench.pages import features
from bench.peers import redis
from bench.peers.processes import running
from bench.stores import HOST, KEYS, PREFIX, VALUE_BYTES, Shardkv, run
from shardkv import aio
from shardkv.process.event_loop import loop_factory

PORT: Final = BASE_PORT + 3
CONNECTIONS: Final = 32
DEPTHS: Final = (1, 16)
"""Pipeline depths: the number of commands that a connection sends in one batch."""
PEER_TIMES: Final = 4
"""Multiplier for the operation count of redis-server, because CPU time has 10 ms resolution."""
BLOCKING_SECONDS: Final = 2
WARM_UP_SECONDS: Final = 6
"""Long enough for every blocking process to open its session with each shard."""
KEY: Final = f"{PREFIX}__rand_int__"
"""redis-benchmark replaces the placeholder with a random number of 12 digits."""

type Cost = dict[str, float]
"""CPU time per call in microseconds, by process. `own` is the gateway, client or redis-server."""


@contextlib.contextmanager
def charged(pids: Mapping[str, int], count: int) -> Iterator[Cost]:
    """Yield a dict that holds each process's CPU time per call once the block has ended."""
    cost: Cost = {}
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    yield cost
    cost |= {name: (cpu_seconds(pid) - before[name]) * 1e6 / count for name, pid in pids.items()}


def by_redis(port: int, pids: Mapping[str, int], count: int, kind: str, depth: int) -> Cost:
    """Run redis-benchmark, which fails at the first error reply."""
    words = ["SET", KEY, "x" * VALUE_BYTES] if kind == "set" else ["GET", KEY]
    command = [
        "redis-benchmark", "-h", HOST, "-p", str(port), "-n", str(count), "-q",
        "-c", str(CONNECTIONS), "-P", str(depth), "-r", str(KEYS), *words,
    ]  # fmt: skip
    with charged(pids, count) as cost:
        run(command)
    return cost


def by_asyncio(store: Shardkv, count: int, kind: str, depth: int) -> Cost:
    """Run the load of `by_redis` with one asyncio client, after it has opened its sessions."""
    value, pattern = b"x" * VALUE_BYTES, f"{PREFIX}%012d".encode()

    async def measure() -> Cost:
        async with aio.connect(store.running.endpoints) as kv:

            async def caller(keys: Iterator[bytes]) -> None:
                for key in keys:
                    await (kv.put(key, value) if kind == "set" else kv.get(key))

            async def load(keys: Iterator[bytes]) -> None:
                await asyncio.gather(*[caller(keys) for _ in range(CONNECTIONS * depth)])

            keys = [pattern % randrange(KEYS) for _ in range(count)]
            await load(iter(keys[:512]))
            with charged({"own": os.getpid(), **store.pids()}, count) as cost:
                await load(iter(keys))
        return cost

    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        return runner.run(measure())


def by_processes(store: Shardkv, generate: Generator, kind: str, depth: int) -> Cost:
    """Run blocking clients, each in its own process."""
    operation = "put" if kind == "set" else "get"
    figures = with_cpu(store.pids, partial(generate, operation, BLOCKING_SECONDS))
    if figures["errors"] or not figures["operations"]:
        raise BenchmarkError("the blocking clients' calls failed; their error is printed above")
    cost: Cost = figures["cpu_us"]
    return {"own": cost.pop("client"), **cost}


def fill(port: int) -> None:
    """Write every key of redis-benchmark, so that each GET finds a value."""
    key = f"{PREFIX}%012d"
    commands = "".join(f"SET {key % number} {'x' * VALUE_BYTES}\r\n" for number in range(KEYS))
    run(["redis-cli", "-h", HOST, "-p", str(port), "--pipe"], commands)


@contextlib.contextmanager
def loads(build: Build, count: int) -> Iterator[dict[str, Callable[[str, int], Cost]]]:
    """Start and warm up all servers and clients, and yield the loads by name."""
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(Shardkv.started(build))
        peer = stack.enter_context(redis.started())
        logs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        command = [
            *build.program, "redis", "--listen", f"{HOST}:{PORT}",
            "--endpoints", ",".join(store.running.endpoints),
        ]  # fmt: skip
        (gateway,) = stack.enter_context(running([command], [PORT], logs))
        store.fill()
        generate = stack.enter_context(blocking(store, processes=CONNECTIONS))
        generate("put", WARM_UP_SECONDS)
        fill(PORT)
        fill(redis.PORT)
        by_redis(PORT, {}, 1_000, "get", 1)
        yield {
            "gateway": partial(by_redis, PORT, {"own": gateway, **store.pids()}, count),
            "asyncio": partial(by_asyncio, store, count),
            "blocking": partial(by_processes, store, generate),
            "redis": partial(by_redis, redis.PORT, {"own": peer}, count * PEER_TIMES),
        }


def measure(build: Build, rounds: int, count: int) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = [
        {"kind": kind, "depth": depth, "rounds": []} for depth in DEPTHS for kind in ("set", "get")
    ]
    with loads(build, count) as every:
        for number in range(rounds):
            for row in rows:
                kind, depth = row["kind"], row["depth"]
                # A blocking client cannot pipeline.
                names = [name for name in every if name != "blocking" or depth == 1]
                found = {name: every[name](kind, depth) for name in names[:: (-1) ** number]}
                row["rounds"].append(found)
                totals = ", ".join(f"{name} {sum(found[name].values()):.0f}" for name in names)
                print(f"{kind.upper()}, depth {depth}, µs per call: {totals}", flush=True)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--operations", type=int, default=16_384)
    parser.add_argument("--out", type=Path, help="write this file instead of publishing")
    options = parser.parse_args()
    if min(options.rounds, options.operations) < 1:
        parser.error("--rounds and --operations must be at least 1")
    if missing := redis.missing():
        raise SystemExit(missing)
    began, described = time.monotonic(), about(vars(options))
    try:
        rows = measure(Build.of(Path(sys.prefix)), options.rounds, options.operations)
    except BenchmarkError as error:
        raise SystemExit(f"bench: {error}") from None
    print("", *map(report.wrap, features.gateway({"rows": rows})), sep="\n")
    print(f"finished in {time.monotonic() - began:.0f} s")
    name = str(options.out.absolute()) if options.out else "gateway"
    save(name, options, about=described, rows=rows)
    if not options.out:
        report.main()


if __name__ == "__main__":
    main()
