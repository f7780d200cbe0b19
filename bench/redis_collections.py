"""Compare the cost of Redis commands on a collection of 100 members and on one of a million.

    python -m bench.redis_collections [--members 1000000] [--types hash,zset]

This takes about ten minutes. The cluster has three nodes and two groups, with fsync enabled. One
client sends one command at a time, on random members: directly, in a script, and through two
gateways in turn. A write is an addition followed by a removal, so the size stays the same. The
cost is the CPU time of the gateways, their script workers and the nodes together. Batches on the
small and the large collection alternate, so that both see the same machine.
"""

import argparse
import contextlib
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import redis

from bench.builds import BenchmarkError
from bench.cluster import BASE_PORT, cluster
from bench.measuring import memory_megabytes, save
from bench.peers.processes import running
from bench.stores import HOST

PORTS: Final = (BASE_PORT + 3, BASE_PORT + 4)
SMALL: Final = 100
LOADED_AT_ONCE: Final = 5_000
BATCH: Final = 40
SCRIPT: Final = "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"
WAYS: Final = ("direct", "script", "two gateways")

type Command = tuple[Any, ...]
"""A command's name and its arguments after the key."""


def member(number: int) -> bytes:
    """Return 32 scattered hexadecimal digits, like a job ID."""
    return b"%032x" % (number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128)


def score(number: int) -> int:
    return number * 2_654_435_761 % 2**32


class Kind(NamedTuple):
    """The commands for one type. Each is given the number of a member."""

    add: Callable[[int], Command]
    remove: Callable[[int], Command]
    """Is given the oldest member, but may remove another one."""
    read: Callable[[int], Command]


KINDS: Final = {
    "hash": Kind(
        lambda n: ("HSET", member(n), n),
        lambda n: ("HDEL", member(n)),
        lambda n: ("HGET", member(n)),
    ),
    "set": Kind(
        lambda n: ("SADD", member(n)),
        lambda n: ("SREM", member(n)),
        lambda n: ("SISMEMBER", member(n)),
    ),
    "zset": Kind(
        lambda n: ("ZADD", score(n), member(n)),
        lambda n: ("ZREM", member(n)),
        lambda n: ("ZRANK", member(n)),
    ),
    "list": Kind(lambda n: ("RPUSH", member(n)), lambda n: ("LPOP",), lambda n: ("LINDEX", n)),
    "stream": Kind(
        lambda n: ("XADD", n + 1, "job", member(n)),
        lambda n: ("XTRIM", "MINID", n + 2),
        lambda n: ("XRANGE", n + 1, "+", "COUNT", 1),
    ),
}


class Collection:
    """A key that holds the members with `size` consecutive numbers."""

    def __init__(self, name: str, size: int, clients: Sequence[Any]) -> None:
        self._key, self._kind, self._size = f"{name}:{size}", KINDS[name], size
        self._is_indexed = name == "list"
        self._clients = clients
        self._oldest = 0
        self._rng = Random(size)

    def fill(self) -> None:
        for first in range(0, self._size, LOADED_AT_ONCE):
            numbers = range(first, min(self._size, first + LOADED_AT_ONCE))
            commands = [self._kind.add(number) for number in numbers]
            if (name := commands[0][0]) != "XADD":
                commands = [(name, *[arg for each in commands for arg in each[1:]])]
            with self._clients[0].pipeline() as pipe:
                for _, *args in commands:
                    pipe.execute_command(name, self._key, *args)
                pipe.execute()

    def run_batch(self, operation: str, way: str) -> None:
        for step in range(BATCH):
            if operation == "read":
                first = 0 if self._is_indexed else self._oldest
                name, *args = self._kind.read(first + self._rng.randrange(self._size))
            elif step % 2 == 0:
                name, *args = self._kind.add(self._oldest + self._size)
            else:
                name, *args = self._kind.remove(self._oldest)
                self._oldest += 1
            client = self._clients[step % 2 if way == "two gateways" else 0]
            words = ("EVAL", SCRIPT, 1, self._key, name) if way == "script" else (name, self._key)
            if client.execute_command(*words, *args) is None:
                raise BenchmarkError(f"{name} did not find its member")


def cpu_of(pids: Sequence[int]) -> float:
    """Return the CPU seconds of these processes and of their children.

    A batch takes only a few of the 10 ms ticks in /proc, so this reads the processes' CPU clocks.
    """
    children = [Path(f"/proc/{pid}/task/{pid}/children").read_text().split() for pid in pids]
    every = [*pids, *[int(child) for some in children for child in some]]
    return sum([time.clock_gettime(~pid << 3 | 2) for pid in every])  # See clock_getcpuclockid(3).


def compare(
    pair: Sequence[Collection], operation: str, way: str, pids: Sequence[int], rounds: int
) -> dict[str, list[float]]:
    """Return the CPU time and the latency per command in ms, on the small and the large key."""
    cpu, latency = [0.0, 0.0], [0.0, 0.0]
    for each in pair:
        each.run_batch(operation, way)
    for _ in range(rounds):
        for at, each in enumerate(pair):
            used, begun = cpu_of(pids), time.perf_counter()
            each.run_batch(operation, way)
            latency[at] += (time.perf_counter() - begun) * 1e3 / BATCH / rounds
            cpu[at] += (cpu_of(pids) - used) * 1e3 / BATCH / rounds
    return {"cpu_ms": cpu, "latency_ms": latency}


@contextlib.contextmanager
def servers() -> Iterator[tuple[Sequence[int], Sequence[int]]]:
    """Start a cluster and two gateways, and yield the process IDs of the nodes and the gateways."""
    with cluster("--groups", "2") as nodes, tempfile.TemporaryDirectory() as logs:
        program = [
            sys.executable,
            "-m",
            "shardkv",
            "redis",
            "--endpoints",
            ",".join(nodes.endpoints),
        ]
        commands = [[*program, "--listen", f"{HOST}:{port}"] for port in PORTS]
        with running(commands, PORTS, Path(logs)) as gateways:
            yield nodes.pids, gateways


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=1_000_000)
    parser.add_argument("--types", default=",".join(KINDS))
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--out", default="redis-collections")
    options = parser.parse_args()
    results: dict[str, Any] = {}
    with servers() as (nodes, gateways):
        clients = [redis.Redis(HOST, port, socket_timeout=60) for port in PORTS]
        for name in options.types.split(","):
            pair = [Collection(name, size, clients) for size in (SMALL, options.members)]
            begun = time.perf_counter()
            for each in pair:
                each.fill()
            found = results[name] = {"fill_seconds": time.perf_counter() - begun}
            print(f"{name}: filled in {found['fill_seconds']:.0f} s", flush=True)
            for operation, way in product(("read", "write"), WAYS):
                costs = compare(pair, operation, way, [*nodes, *gateways], options.rounds)
                results[name][f"{operation}, {way}"] = costs
                shown = [f"{key} {a:5.2f} {b:5.2f} ({b / a:.1f}x)" for key, (a, b) in costs.items()]
                print(f"  {operation:6}{way:13}", *shown, flush=True)
            found["gateway_mb"] = max(map(memory_megabytes, gateways))
            print(f"  gateway memory: {found['gateway_mb']:.0f} MB", flush=True)
    save(options.out, options, types=results)


if __name__ == "__main__":
    main()
