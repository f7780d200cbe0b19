"""Measure the embedded store beside sqlite3 and diskcache, with every write synced.

    python -m bench.embedded [--keys 100000] [--rounds 15] [--scale 1] [--large-keys 1000000]

All three stores run in this process, in one temporary directory, and hold the same keys with values
of 100 bytes. In each round, one thread runs each operation on every store in turn. CPU time is that
of the whole process, so it includes the background threads of `shardkv.open`.

- shardkv: `shardkv.open` with its defaults. The loaded keys are compacted into tables, so most gets
  do not find their key in the write buffer.
- sqlite3: one `WITHOUT ROWID` table, `journal_mode=WAL`, `synchronous=FULL`, and autocommit.
- diskcache: `sqlite_synchronous=2` (FULL) and `eviction_policy="none"`. Its default journal is a
  WAL. With its default of `synchronous=NORMAL`, a power failure could lose acknowledged writes.

A bulk put is one transaction in sqlite3 and diskcache. diskcache cannot list a prefix. Every write
has a new value, because SQLite does not sync a write that changes nothing.

Afterward, `opening.py` opens each store in fresh processes, and one with `--large-keys` keys.
"""

import argparse
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import shardkv
from bench.measuring import median, quantile, save
from bench.opening import measure_growth, measure_opening
from bench.stores import OURS

SQLITE: Final = "sqlite3"
DISKCACHE: Final = "diskcache"
VALUE_BYTES: Final = 100
BUSY_SECONDS: Final = 60
"""How long SQLite waits for another writer. This is also diskcache's default."""
BULK_KEYS: Final = 1000
LISTED_KEYS: Final = 10
"""The keys are decimal numbers, so this many share a prefix without the last digit."""
CALLS: Final = {"get": 2000, "put": 200, "put_many": 14, "list": 500}
"""The number of calls per round and store. The percentiles cover the calls of all rounds."""
LIST_WARM_UP_SECONDS: Final = 4.0
"""Long enough for shardkv to build its key index."""


class Subject(NamedTuple):
    """The operations of one store. `list` returns the rows with a prefix."""

    get: Callable[[str], object]
    put: Callable[[str, bytes], object]
    put_many: Callable[[Mapping[str, bytes]], object]
    list: Callable[[str], Sequence[object]] | None
    after_load: Callable[[], object] = lambda: None


@contextmanager
def open_shardkv(path: Path, *, shared: bool = False) -> Iterator[Subject]:
    with shardkv.open(path, shared=shared) as kv:
        yield Subject(
            kv.get, kv.put, kv.put_many, lambda prefix: [*kv.list(prefix, values=True)], kv.compact
        )


@contextmanager
def open_sqlite(path: Path) -> Iterator[Subject]:
    with closing(sqlite3.connect(path, isolation_level=None, timeout=BUSY_SECONDS)) as db:
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("PRAGMA synchronous=FULL")
        db.execute("CREATE TABLE IF NOT EXISTS kv (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID")

        def get(key: str) -> object:
            row = db.execute("SELECT value FROM kv WHERE key = ?", (key,)).fetchone()
            return None if row is None else row[0]

        def put(key: str, value: bytes) -> None:
            db.execute("REPLACE INTO kv VALUES (?, ?)", (key, value))

        def put_many(values: Mapping[str, bytes]) -> None:
            db.execute("BEGIN")
            db.executemany("REPLACE INTO kv VALUES (?, ?)", values.items())
            db.execute("COMMIT")

        def list_prefix(prefix: str) -> Sequence[object]:
            query = "SELECT key, value FROM kv WHERE key >= ? AND key < ? ORDER BY key"
            return db.execute(query, (prefix, prefix + "~")).fetchall()

        yield Subject(get, put, put_many, list_prefix)


@contextmanager
def open_diskcache(path: Path) -> Iterator[Subject]:
    try:
        import diskcache
    except ImportError:
        raise SystemExit("bench: diskcache is not installed; run `make dev`") from None

    with diskcache.Cache(str(path), sqlite_synchronous=2, eviction_policy="none") as cache:

        def put_many(values: Mapping[str, bytes]) -> None:
            with cache.transact():
                for key, value in values.items():
                    cache.set(key, value)

        yield Subject(cache.get, cache.set, put_many, None)


STORES: Final = {OURS: open_shardkv, SQLITE: open_sqlite, DISKCACHE: open_diskcache}


def arguments_of(operation: str, keys: Sequence[str], rng: Random) -> tuple[Any, ...]:
    """Return the arguments of one call."""
    if operation == "put_many":
        return ({key: rng.randbytes(VALUE_BYTES) for key in rng.sample(keys, BULK_KEYS)},)
    key = rng.choice(keys)
    if operation == "put":
        return key, rng.randbytes(VALUE_BYTES)
    return (key[:-1] if operation == "list" else key,)


class Round(NamedTuple):
    """The mean CPU time of some calls and the latency of each, in microseconds."""

    cpu_us: float
    latencies_us: list[float]


def measure(
    call: Callable[..., object], calls: Sequence[tuple[Any, ...]]
) -> tuple[Round, list[Any]]:
    """Make the calls, and return their times and their results."""
    results, moments = [], [time.perf_counter()]
    cpu_before = time.process_time()
    for arguments in calls:
        results.append(call(*arguments))
        moments.append(time.perf_counter())
    cpu = (time.process_time() - cpu_before) / len(calls)
    latencies = [(end - begin) * 1e6 for begin, end in pairwise(moments)]
    return Round(cpu * 1e6, latencies), results


def check(operation: str, results: Mapping[str, list[Any]]) -> None:
    """Exit unless the stores have returned the same values, and complete listings."""
    if operation == "list":
        if any(len(rows) != LISTED_KEYS for found in results.values() for rows in found):
            raise SystemExit(f"bench: a listing did not return {LISTED_KEYS} keys")
        results = {
            name: [row.value if name == OURS else row[1] for rows in found for row in rows]
            for name, found in results.items()
        }
    if operation in ("get", "list") and any(found != results[OURS] for found in results.values()):
        raise SystemExit("bench: the stores returned different values")


def run(subjects: Mapping[str, Subject], options: argparse.Namespace) -> list[dict[str, Any]]:
    rng = Random(1)
    keys = [f"key/{number:09}" for number in range(options.keys)]
    for begin in range(0, len(keys), BULK_KEYS):
        values = {key: rng.randbytes(VALUE_BYTES) for key in keys[begin : begin + BULK_KEYS]}
        for subject in subjects.values():
            subject.put_many(values)
    for subject in subjects.values():
        subject.after_load()
    rows = []
    for operation, count in CALLS.items():
        functions = {name: f for name in subjects if (f := getattr(subjects[name], operation))}
        if operation == "list":
            until = time.monotonic() + LIST_WARM_UP_SECONDS * options.scale
            while time.monotonic() < until:
                for function in functions.values():
                    function(*arguments_of(operation, keys, rng))
        rounds: dict[str, list[Round]] = {name: [] for name in functions}
        for _ in range(1 + options.rounds):  # The first round warms up, and is not reported.
            size = max(1, round(count * options.scale))
            calls = [arguments_of(operation, keys, rng) for _ in range(size)]
            results = {}
            for name in rng.sample(list(functions), len(functions)):
                figures, results[name] = measure(functions[name], calls)
                rounds[name].append(figures)
            check(operation, results)
        for name, (_, *seen) in rounds.items():
            latencies = [latency for one in seen for latency in one.latencies_us]
            cpu = median(one.cpu_us for one in seen)
            p50, p99 = quantile(latencies, 0.5), quantile(latencies, 0.99)
            rows.append(
                {
                    "operation": operation,
                    "store": name,
                    "rounds": [{"cpu_us": one.cpu_us} for one in seen],
                    "p50_us": p50,
                    "p99_us": p99,
                }
            )
            print(f"{operation:9} {name:10} CPU {cpu:9.1f} µs  p50 {p50:9.1f}  p99 {p99:9.1f}")
    return rows


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=100_000, help="keys in each store")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--scale", type=float, default=1.0, help="factor on the calls per round")
    parser.add_argument("--large-keys", type=int, default=1_000_000, help="keys of the large store")
    parser.add_argument("--out", default="embedded", help="name of the result file")
    options = parser.parse_args(arguments)
    if options.keys < BULK_KEYS or options.keys % BULK_KEYS or options.rounds < 1:
        parser.error(f"--keys must be a positive multiple of {BULK_KEYS}, and --rounds positive")
    with tempfile.TemporaryDirectory(prefix="bench-embedded-") as directory:
        place = Path(directory)
        with ExitStack() as stack:
            subjects = {
                name: stack.enter_context(start(place / name)) for name, start in STORES.items()
            }
            rows = run(subjects, options)
        opened = measure_opening({name: (name, place / name) for name in STORES}, options.rounds)
        rows += [{"operation": "open", "store": name, "rounds": opened[name]} for name in STORES]
        growth = measure_growth(place, options.large_keys, VALUE_BYTES, options.rounds)
    versions = {SQLITE: sqlite3.sqlite_version, DISKCACHE: version(DISKCACHE)}
    save(options.out, options, rows=rows, growth=growth, versions=versions)


if __name__ == "__main__":
    main()
