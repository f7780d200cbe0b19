"""Measure whether any reader or writer starves on a busy range.

    python -m bench.ranges [--seconds 10]

Three nodes serve 64 shards in four groups. Each reader and writer is a process that calls without a
pause, so the CPUs are saturated.
"""

import argparse
import multiprocessing
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from random import Random
from typing import Any, Final

import shardkv
from bench.cluster import cluster
from bench.measuring import median, save

BUSY_KEYS: Final = 20
FAIRNESS_GROUPS: Final = 4
START_SECONDS: Final = 4.0
"""The time in which all processes connect."""
SCENARIOS: Final = {
    "puts": {"snapshot": 8, "put": 3},
    "transfers": {"snapshot": 8, "transfer": 3},
    "functions": {"count": 8, "put": 3},
    "queue": {"rotate": 8, "put": 3},
}
"""The number of processes that make each kind of call on the busy range."""


def repeat(kind: str, endpoints: Sequence[str], begin: float, seconds: float) -> list[float]:
    """Make one kind of call on the busy range, and return the latency of each."""
    rng, latencies = Random(), []

    def key() -> str:
        return f"busy/{rng.randrange(BUSY_KEYS)}"

    def rotate(t: shardkv.Transaction) -> None:
        rows = t.list("busy/")
        del t[rows[0].key]
        t[f"busy/{time.time_ns()}"] = "0"

    with shardkv.connect(endpoints, timeout=60) as kv:
        calls: dict[str, Callable[[], object]] = {
            "snapshot": lambda: kv.snapshot(prefix="busy/"),
            "count": lambda: kv.transact(lambda t: t.put("total", str(len(t.list("busy/"))))),
            "rotate": lambda: kv.transact(rotate),
            "put": lambda: kv.put(key(), "0"),
            "transfer": lambda: kv.txn([], [shardkv.Add(key(), -1), shardkv.Add(key(), 1)]),
        }
        time.sleep(max(0.0, begin - time.time()))
        while (started := time.time()) < begin + seconds:
            calls[kind]()
            latencies.append(time.time() - started)
    return latencies


def measure_fairness(names: Sequence[str], seconds: float) -> Iterator[dict[str, Any]]:
    with cluster("--nodes", "3", "--groups", str(FAIRNESS_GROUPS)) as running:
        with shardkv.connect(running.endpoints) as kv:
            kv.put_many({f"busy/{number}": "0" for number in range(BUSY_KEYS)})
        for name in names:
            kinds = [kind for kind, number in SCENARIOS[name].items() for _ in range(number)]
            with ProcessPoolExecutor(len(kinds), multiprocessing.get_context("spawn")) as pool:
                when = time.time() + START_SECONDS, seconds
                tasks = [pool.submit(repeat, kind, running.endpoints, *when) for kind in kinds]
                results = [(kind, task.result()) for kind, task in zip(kinds, tasks, strict=True)]
            for kind, processes in SCENARIOS[name].items():
                took = [each for made, latencies in results if made == kind for each in latencies]
                yield {
                    "scenario": name,
                    "call": kind,
                    "processes": processes,
                    "per_second": len(took) / seconds,
                    "p50_ms": median(took) * 1000,
                    "max_ms": max(took) * 1000,
                }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=[*SCENARIOS])
    parser.add_argument("--seconds", type=float, default=10.0, help="time per scenario")
    parser.add_argument("--out", default="ranges", help="name of the result file")
    options = parser.parse_args(arguments)
    fairness = []
    for row in measure_fairness(options.scenarios, options.seconds):
        print(*[f"{value:.1f}" if type(value) is float else value for value in row.values()])
        fairness.append(row)
    save(options.out, options, fairness=fairness)


if __name__ == "__main__":
    main()
