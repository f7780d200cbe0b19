"""One of the processes that use the stores of `bench.shared`."""

import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from bench import embedded
from bench.embedded import VALUE_BYTES, Subject
from bench.stores import OURS

STORES: Final[Mapping[str, Callable[[Path], AbstractContextManager[Subject]]]] = {
    **embedded.STORES,
    OURS: partial(embedded.open_shardkv, shared=True),
}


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


def run_load(subject: Subject, keys: int, load: Load) -> Timings:
    rng = Random()  # Unseeded, because SQLite does not sync a write that changes nothing.
    latencies: list[float] = []
    time.sleep(max(0.0, load.begin - time.time()))
    while not latencies or time.time() < load.end:
        key, value = key_of(rng.randrange(keys)), rng.randbytes(VALUE_BYTES)
        started = time.perf_counter()
        if load.operation == "put":
            subject.put(key, value)
        elif subject.get(key) is None:
            raise SystemExit(f"bench: {load.store} has lost {key}")
        latencies.append(time.perf_counter() - started)
    return Timings(latencies, time.time())
