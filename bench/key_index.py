"""Measure the key index: warm-up, event loop stalls, memory, and its cost for bulk insertion.

    python -m bench.key_index [--keys 100000] [--seconds 3] [--rounds 10]

One thread lists ten keys at a time from an embedded store on disk. Each phase starts without an
index. The hot range has 100,000 keys, and the last phase follows the deletion of most of them.
"""

import argparse
import asyncio
import gc
import time
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import shardkv
from bench.measuring import save
from raft.ports import LazyWrite
from shardkv.group.server.key_index.index import KeyIndex
from shardkv.store.blocking_store import Store

HOT_KEYS: Final = 100_000
BATCH_KEYS: Final = 10_000
INSERTED_KEYS: Final = 50_000
WINDOW_LISTINGS: Final = 100
"""The index counts as warm after this many consecutive listings without a miss."""


class IndexProbe:
    """Access to the only key index in this process, and to its event loop."""

    def __init__(self) -> None:
        (self.index,) = [each for each in gc.get_objects() if type(each) is KeyIndex]
        self.loop = self.index._loop
        self.upkeep_seconds = 0.0

    def time_upkeep(self) -> None:
        """Add the CPU time of updates to `upkeep_seconds`, until the index is discarded."""

        def on_writes(writes: Sequence[LazyWrite]) -> None:
            before = time.thread_time()
            self.index._on_writes(writes)
            self.upkeep_seconds += time.thread_time() - before

        self.index._rsm.on_writes = on_writes

    def release(self) -> float:
        """Release the index, and return the seconds that this took."""

        async def on_loop() -> float:
            return timed(self.index.release)

        return asyncio.run_coroutine_threadsafe(on_loop(), self.loop).result()

    async def longest_stall(self, seconds: float) -> float:
        """Return the most CPU time that the loop used between two ticks of a 1 ms timer."""
        longest, until = 0.0, time.perf_counter() + seconds
        while time.perf_counter() < until:
            before = time.thread_time()
            await asyncio.sleep(0.001)
            longest = max(longest, time.thread_time() - before)
        return longest


def timed(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def load(store: Store, prefix: bytes, count: int) -> None:
    for first in range(0, count, BATCH_KEYS):
        numbers = range(first, min(first + BATCH_KEYS, count))
        store.put_many({b"%b%08d" % (prefix, number): b"v" * 100 for number in numbers})


def measure_listing(
    store: Store, probe: IndexProbe, keys: range, seconds: float
) -> dict[str, float]:
    index, rng = probe.index, Random(1)
    # The first scan after a bulk write sorts the write buffer, with or without an index.
    figures = {"first_listing_ms": timed(lambda: list(store.list(b"key/", limit=10))) * 1000}
    stall = asyncio.run_coroutine_threadsafe(probe.longest_stall(seconds), probe.loop)
    started, windows = time.perf_counter(), []

    def list_window() -> None:
        for number in rng.choices(keys, k=WINDOW_LISTINGS):
            assert len(list(store.list(b"key/%07d" % (number // 10)))) == 10

    while not stall.done():
        misses = index.misses
        windows.append(timed(list_window))
        if index.misses == misses:
            figures.setdefault("warm_seconds", time.perf_counter() - started)
    figures["listing_us"] = median(windows) / WINDOW_LISTINGS * 1e6
    figures["stall_cpu_ms"] = stall.result() * 1000
    figures["index_mb"] = index.pages.size / 1e6
    if "warm_seconds" in figures:
        bounds = [(b"key/%08d" % n, b"key/%08d" % (n + 10)) for n in rng.choices(keys, k=1000)]
        times = [timed(partial(index.keys, start, end, False, 100)) for start, end in bounds]
        figures["lookup_us"] = median(times) * 1e6
    figures["release_ms"] = probe.release() * 1000
    return figures


def insertion_seconds(store: Store, probe: IndexProbe, prefix: bytes, indexed: bool) -> float:
    """Time a bulk insertion. With `indexed`, its range starts covered and with full credit."""
    probe.release()
    hits = probe.index.hits
    while indexed and probe.index.hits < hits + 200:
        probe.index.keys(prefix, prefix + b"\xff", False, 10)
        time.sleep(0)
    if indexed:
        probe.time_upkeep()
    return timed(lambda: load(store, prefix, INSERTED_KEYS))


def measure_insertion(store: Store, probe: IndexProbe, rounds: int) -> dict[str, float]:
    rates: dict[bool, list[float]] = {False: [], True: []}
    for number in range(rounds):
        for indexed in (False, True) if number % 2 else (True, False):
            took = insertion_seconds(store, probe, b"new/%d/%d/" % (number, indexed), indexed)
            rates[indexed].append(INSERTED_KEYS / took)
    ratios = [indexed / plain for plain, indexed in zip(rates[False], rates[True], strict=True)]
    return {
        "keys_per_second": median(rates[False]),
        "indexed_ratio": median(ratios),
        "ratio_min": min(ratios),
        "ratio_max": max(ratios),
        "upkeep_cpu_ms": probe.upkeep_seconds / rounds * 1000,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=HOT_KEYS, help="a multiple of 100")
    parser.add_argument("--seconds", type=float, default=3.0, help="length of a listing phase")
    parser.add_argument("--rounds", type=int, default=10, help="pairs of bulk insertions")
    parser.add_argument("--out", help="name of a result file to write")
    options = parser.parse_args()
    keys, seconds = range(options.keys), options.seconds
    hot = keys[-HOT_KEYS:]
    kept = hot[-len(hot) // 10 :]
    phases = {}
    with TemporaryDirectory() as directory, shardkv.open(directory) as store:
        probe = IndexProbe()
        load(store, b"key/", len(keys))
        phases["one prefix"] = measure_listing(store, probe, hot[:10], seconds)
        phases["hot range"] = measure_listing(store, probe, hot, seconds)
        if keys != hot:
            phases["all keys"] = measure_listing(store, probe, keys, 5 * seconds)
        store.delete_range(b"key/%08d" % hot[0], b"key/%08d" % kept[0])
        probe.release()
        phases["tombstones"] = measure_listing(store, probe, kept, seconds)
        if options.rounds:
            phases["insertion"] = measure_insertion(store, probe, options.rounds)
    for name, figures in phases.items():
        print(f"{name:11}", *[f"{key} {figure:.3f}" for key, figure in figures.items()])
    if options.out:
        save(options.out, options, phases=phases)


if __name__ == "__main__":
    main()
