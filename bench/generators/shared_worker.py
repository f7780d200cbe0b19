"""One of the processes that use the stores of `bench.shared`."""

import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import shardkv
from bench.stores import OURS

SQLITE: Final = "sqlite3"
DISKCACHE: Final = "diskcache"
VALUE_BYTES: Final = 100
BUSY_SECONDS: Final = 60
"""How long SQLite waits for another writer. This is also diskcache's default."""
PUT_SHARES: Final = {"put": 1.0, "get": 0.0, "mix": 0.1}
"""The share of puts in each operation."""
CALLS_PER_PLAN: Final = 256


class Load(NamedTuple):
    """An operation to repeat between two `time.time()` values."""

    store: str
    operation: str
    begin: float
    end: float


class Timings(NamedTuple):
    """The duration of each call in seconds, and the time at which the last one returned."""

    latencies: list[float]
    end: float
    cpu_seconds: float
    """The process's CPU time during the calls, without that of choosing keys and values."""


class Subject(NamedTuple):
    """The operations of one store."""

    get: Callable[[str], object]
    put: Callable[[str, bytes], object]
    put_many: Callable[[Mapping[str, bytes]], object]
    after_load: Callable[[], object] = lambda: None


@contextmanager
def open_shardkv(path: Path) -> Iterator[Subject]:
    with shardkv.open(path, shared=True) as kv:
        yield Subject(kv.get, kv.put, kv.put_many, kv.compact)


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

        yield Subject(get, put, put_many)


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

        yield Subject(cache.get, cache.set, put_many)


STORES: Final = {OURS: open_shardkv, SQLITE: open_sqlite, DISKCACHE: open_diskcache}


def key_of(number: int) -> str:
    return f"key/{number:09}"


def serve(place: Path, keys: int, parent: Connection) -> None:
    """Open the stores, report that, and answer each `Load` until the parent sends None."""
    with ExitStack() as stack:
        subjects = {
            name: stack.enter_context(start(place / name)) for name, start in STORES.items()
        }
        parent.send(None)
        while (load := parent.recv()) is not None:
            parent.send(run_load(subjects[load.store], keys, load))


def plan_calls(operation: str, keys: int, rng: Random) -> list[tuple[str, bytes | None]]:
    """Return the keys of the next calls, each with a value if the call is a put."""
    return [
        (
            key_of(rng.randrange(keys)),
            rng.randbytes(VALUE_BYTES) if rng.random() < PUT_SHARES[operation] else None,
        )
        for _ in range(CALLS_PER_PLAN)
    ]


def run_load(subject: Subject, keys: int, load: Load) -> Timings:
    rng = Random()  # Unseeded, because SQLite does not sync a write that changes nothing.
    latencies: list[float] = []
    cpu_seconds = 0.0
    time.sleep(max(0.0, load.begin - time.time()))
    end = time.perf_counter() + load.end - time.time()
    while not latencies or time.perf_counter() < end:
        calls = plan_calls(load.operation, keys, rng)
        cpu_before, started = time.process_time(), time.perf_counter()
        for key, value in calls:
            if value is not None:
                subject.put(key, value)
            elif subject.get(key) is None:
                raise SystemExit(f"bench: {load.store} has lost {key}")
            returned = time.perf_counter()
            latencies.append(returned - started)
            if (started := returned) >= end:
                break
        cpu_seconds += time.process_time() - cpu_before
    return Timings(latencies, time.time(), cpu_seconds)
