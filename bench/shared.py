"""Measure a store that several processes share, beside sqlite3 and diskcache.

    python -m bench.shared [--keys 10000] [--rounds 5] [--seconds 1] [--processes 8]
                           [--operations put get mix]

Every write is synced: sqlite3 has `journal_mode=WAL` and `synchronous=FULL`, and diskcache has
`sqlite_synchronous=2` and no eviction. In each round, the processes put or get random keys on every
store in turn, one call at a time. A call that is still waiting at the end is completed and counted.
A process that waits long makes few calls, so read the maximum latency together with p99.

`mix` has 10% puts. CPU time includes shardkv's node. Every key is read once beforehand.
"""

import argparse
import multiprocessing
import sqlite3
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.metadata import version
from itertools import product
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Any, Final

import shardkv
from bench.generators.shared_worker import (
    DISKCACHE,
    PUT_SHARES,
    SQLITE,
    STORES,
    VALUE_BYTES,
    Load,
    Timings,
    key_of,
    serve,
)
from bench.measuring import about, median, precise_cpu_seconds, quantile, save
from bench.stores import OURS
from shardkv.datadir.shared_files import NodeInfo

START_DELAY_SECONDS: Final = 0.02
"""The time in which every process receives its load, so that they start together."""


def load_keys(place: Path, keys: int, rng: Random) -> None:
    values = {key_of(number): rng.randbytes(VALUE_BYTES) for number in range(keys)}
    for name, start in STORES.items():
        with start(place / name) as subject:
            subject.put_many(values)
            subject.after_load()


def read_all_keys(place: Path, keys: int) -> None:
    with shardkv.connect(place / OURS) as kv:
        kv.get_many(map(key_of, range(keys)))


@contextmanager
def worker(place: Path, keys: int) -> Iterator[Connection]:
    """Start a process, and yield its pipe once it has opened the stores."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=serve, args=(place, keys, theirs))
    process.start()
    theirs.close()
    try:
        ours.recv()
        yield ours
        ours.send(None)
    finally:
        ours.close()
        process.join()


def measure(
    workers: Sequence[Connection], node: int, store: str, operation: str, seconds: float
) -> dict[str, float]:
    """Return the total rate of the workers, and the latencies and CPU time of their calls."""
    node_before = precise_cpu_seconds(node)
    begin = time.time() + START_DELAY_SECONDS
    for pipe in workers:
        pipe.send(Load(store, operation, begin, begin + seconds))
    timings: list[Timings] = [pipe.recv() for pipe in workers]
    cpu_seconds = sum(one.cpu_seconds for one in timings)
    if store == OURS:
        cpu_seconds += precise_cpu_seconds(node) - node_before
    took = sorted(latency for one in timings for latency in one.latencies)
    return {
        "rate": len(took) / (max(one.end for one in timings) - begin),
        "cpu_us": cpu_seconds / len(took) * 1e6,
        "p50_ms": quantile(took, 0.5) * 1000,
        "p99_ms": quantile(took, 0.99) * 1000,
        "max_ms": took[-1] * 1000,
    }


def run(
    workers: Sequence[Connection], node: int, options: argparse.Namespace, rng: Random
) -> Iterator[dict[str, Any]]:
    for operation, count in product(options.operations, options.processes):
        rounds: dict[str, list[dict[str, float]]] = {name: [] for name in STORES}
        for _ in range(1 + options.rounds):  # The first round warms up, and is not reported.
            for name in rng.sample(list(STORES), len(STORES)):
                figures = measure(workers[:count], node, name, operation, options.seconds)
                rounds[name].append(figures)
        for name, (_, *seen) in rounds.items():
            show(f"{operation} x{count} {name}", seen)
            yield {"operation": operation, "processes": count, "store": name, "rounds": seen}


def show(title: str, rounds: Sequence[dict[str, float]]) -> None:
    figures = (f"{name} {median(one[name] for one in rounds):10.3f}" for name in rounds[0])
    print(f"{title:18}", *figures, sep="  ", flush=True)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=10_000, help="keys in each store")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="time per round and store")
    parser.add_argument("--processes", type=int, nargs="+", default=[8])
    parser.add_argument("--operations", nargs="+", choices=PUT_SHARES, default=[*PUT_SHARES])
    parser.add_argument("--out", default="shared", help="name of the result file")
    options = parser.parse_args(arguments)
    if min(options.keys, options.rounds, options.seconds, *options.processes) <= 0:
        parser.error("--keys, --rounds, --seconds and --processes must be positive")
    machine, rng = about(vars(options)), Random(1)  # Before the workers raise the load average.
    with tempfile.TemporaryDirectory(prefix="bench-shared-") as directory:
        place = Path(directory)
        load_keys(place, options.keys, rng)
        with ExitStack() as stack:
            stack.callback(shardkv.wait_until_closed, place / OURS)
            workers = [
                stack.enter_context(worker(place, options.keys))
                for _ in range(max(options.processes))
            ]
            read_all_keys(place, options.keys)
            rows = list(run(workers, NodeInfo.read(place / OURS).pid, options, rng))
    versions = {SQLITE: sqlite3.sqlite_version, DISKCACHE: version(DISKCACHE)}
    save(options.out, options, about=machine, rows=rows, versions=versions)


if __name__ == "__main__":
    main()
