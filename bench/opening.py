"""The time that a fresh process takes to open a store, get one key and close the store."""

import os
import resource
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import shardkv
from bench.stores import OURS

PROGRAMS: Final = {
    OURS: "import shardkv\nwith shardkv.open(path) as kv: assert kv.get(key)",
    "sqlite3": "import sqlite3\ndb = sqlite3.connect(path)\n"
    "assert db.execute('SELECT value FROM kv WHERE key = ?', (key,)).fetchone()\ndb.close()",
    "diskcache": "import diskcache\nwith diskcache.Cache(path) as cache: assert cache.get(key)",
}
KEY: Final = "key/000000000"
SMALL_KEYS: Final = 1000
LOADED_AT_ONCE: Final = 50_000


def measure_opening(
    stores: Mapping[str, tuple[str, Path]], rounds: int
) -> dict[str, list[dict[str, float]]]:
    """Open each store in turn. `stores` has the kind and the path of each, by the row's name."""
    found: dict[str, list[dict[str, float]]] = {name: [] for name in stores}
    for _ in range(1 + rounds):  # The first round warms up, and is not reported.
        for name, (kind, path) in stores.items():
            found[name].append(_run(f"path, key = {str(path)!r}, {KEY!r}\n{PROGRAMS[kind]}"))
    return {name: seen[1:] for name, seen in found.items()}


def measure_growth(
    place: Path, keys: int, value_bytes: int, rounds: int
) -> dict[str, list[dict[str, float]]]:
    """Open a `small` store, and a `large` one with this many keys."""
    sizes = {"small": SMALL_KEYS, "large": keys}
    for name, count in sizes.items():
        with shardkv.open(place / name) as kv:
            for begin in range(0, count, LOADED_AT_ONCE):
                numbers = range(begin, min(begin + LOADED_AT_ONCE, count))
                kv.put_many({f"key/{number:09}": os.urandom(value_bytes) for number in numbers})
    return measure_opening({name: (OURS, place / name) for name in sizes}, rounds)


def _run(program: str) -> dict[str, float]:
    cpu_before, started = _children_cpu_seconds(), time.perf_counter()
    subprocess.run([sys.executable, "-c", program], check=True)
    elapsed = time.perf_counter() - started
    return {"cpu_us": (_children_cpu_seconds() - cpu_before) * 1e6, "elapsed_ms": elapsed * 1000}


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
