"""Compare the CPU cost of SET and GET on the Redis gateway, the native client and redis-server.

    python -m bench.gateway

The benchmark measures CPU time, which is less sensitive to a busy machine than throughput. The
figures for the gateway and for the native client both include the nodes. The CPU time of
redis-benchmark is excluded.
"""

import argparse
import asyncio
import os
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.cluster import BASE_PORT, PROGRAM, cluster
from bench.measuring import cpu_seconds, save
from bench.peers import redis
from bench.peers.processes import running
from shardkv import aio
from shardkv.process.run import loop_factory

PORT: Final = BASE_PORT + 3
CONNECTIONS: Final = 50
KEYS: Final = 10_000
VALUE_BYTES: Final = 256
DEPTHS: Final = (1, 16)
"""Pipeline depths: the number of commands that a connection sends in one batch."""
PEER_TIMES: Final = 4
"""Multiplier for the operation count of redis-server, because CPU time has 10 ms resolution."""


def by_redis(port: int, kind: str, depth: int, count: int) -> None:
    command = [
        "redis-benchmark", "-h", "127.0.0.1", "-p", str(port), "-t", kind, "-n", str(count), "-q",
        "-c", str(CONNECTIONS), "-P", str(depth), "-d", str(VALUE_BYTES), "-r", str(KEYS),
    ]  # fmt: skip
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def by_client(endpoints: tuple[str, ...], kind: str, depth: int, count: int) -> None:
    """Run the load of `by_redis` with the native client, with the same concurrency and keys."""
    value, numbers = bytes(VALUE_BYTES), iter(range(count))

    async def ask() -> None:
        async with aio.connect(endpoints) as kv:

            async def one() -> None:
                for number in numbers:
                    key = b"key:%012d" % (number % KEYS)
                    await (kv.put(key, value) if kind == "set" else kv.get(key))

            await asyncio.gather(*[one() for _ in range(CONNECTIONS * depth)])

    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(ask())


def cost(act: Callable[[int], None], count: int, pids: Mapping[str, int]) -> dict[str, float]:
    """Return each process's CPU time per operation, in microseconds."""
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    act(count)
    return {name: (cpu_seconds(pid) - before[name]) * 1e6 / count for name, pid in pids.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--operations", type=int, default=20_000)
    options = parser.parse_args()
    if missing := redis.missing():
        raise SystemExit(missing)
    rows: list[dict[str, Any]] = [
        {"kind": kind, "depth": depth, "rounds": []} for depth in DEPTHS for kind in ("set", "get")
    ]
    with cluster() as ours, redis.started() as peer, tempfile.TemporaryDirectory() as logs:
        listen = ["--listen", f"127.0.0.1:{PORT}", "--endpoints", ",".join(ours.endpoints)]
        with running([[*PROGRAM, "redis", *listen]], [PORT], Path(logs)) as (gateway,):
            nodes = {f"n{at + 1}": pid for at, pid in enumerate(ours.pids)}
            by_client(ours.endpoints, "set", 1, KEYS)
            peer_count = options.operations * PEER_TIMES
            for row in rows * options.rounds:
                load = row["kind"], row["depth"]
                ways = {
                    "gateway": (partial(by_redis, PORT, *load), {"own": gateway, **nodes}),
                    "client": (
                        partial(by_client, ours.endpoints, *load), {"own": os.getpid(), **nodes}
                    ),
                }  # fmt: skip
                found = {
                    way: cost(act, options.operations, pids) for way, (act, pids) in ways.items()
                }
                act = partial(by_redis, redis.PORT, *load)
                found["redis"] = cost(act, peer_count, {"redis": peer})
                row["rounds"].append(found)
                print(
                    *load, {way: {k: round(v) for k, v in us.items()} for way, us in found.items()}
                )
    save("gateway", options, rows=rows)


if __name__ == "__main__":
    main()
