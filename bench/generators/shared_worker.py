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

PUT_SHARES: Final = {"put": 1.0, "get": 0.0, "mix": 0.1, "miss": 0.0}
"""The share of puts in each operation. A `miss` gets a missing key that was never read before."""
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
    numbers = range(keys, 2**60) if operation == "miss" else range(keys)
    return [
        (
            key_of(rng.choice(numbers)),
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
            elif subject.get(key) is None and load.operation != "miss":
                raise SystemExit(f"bench: {load.store} has lost {key}")
            returned = time.perf_counter()
            latencies.append(returned - started)
            if (started := returned) >= end:
                break
        cpu_seconds += time.process_time() - cpu_before
    return Timings(latencies, time.time(), cpu_seconds)
