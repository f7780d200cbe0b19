"""Measure what ranges in transactions cost, and whether anybody starves on a busy range.

    python -m bench.ranges [--groups 1 4 16] [--rounds 7] [--seconds 10]

Three nodes serve 64 shards. For the costs, one blocking client makes each kind of call in turn, and
CPU time is that of the client and all nodes. For fairness, the nodes have four groups, and each
reader and writer is a process that calls without a pause, so the CPUs are saturated.
"""

import argparse
import multiprocessing
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import count
from random import Random
from typing import Any, Final

import shardkv
from bench.cluster import Running, cluster
from bench.measuring import median, precise_cpu_seconds, save

KEYS: Final = 5000
LISTED_KEYS: Final = 10
VALUE: Final = b"x" * 100
CALLS: Final = 40
"""The number of calls of each kind in one round."""
WARM_UP_CALLS: Final = 300
"""Enough to open a session in every shard, and to build the key index."""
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

Call = Callable[[int], object]


def cpu_per_call(
    running: Running | None, calls: Mapping[str, Call], rounds: int
) -> dict[str, list[dict[str, float]]]:
    """Make the calls in alternating rounds, each time with a new number."""
    pids, numbers = () if running is None else running.pids, count()
    for call in calls.values():
        for _ in range(WARM_UP_CALLS):
            call(next(numbers))
    found: dict[str, list[dict[str, float]]] = {name: [] for name in calls}
    for _ in range(rounds):
        for name, call in calls.items():
            before = cpu_seconds(pids)
            for _ in range(CALLS):
                call(next(numbers))
            found[name].append({"cpu_us": (cpu_seconds(pids) - before) / CALLS * 1e6})
    return found


def cpu_seconds(pids: Sequence[int]) -> float:
    return time.process_time() + sum(map(precise_cpu_seconds, pids))


def measure_costs(groups: int, rounds: int) -> dict[str, list[dict[str, float]]]:
    def listed(number: int) -> str:
        return f"item/{number % (KEYS // LISTED_KEYS):04}"

    def count_into(kv: shardkv.Store, prefix: str, key: str) -> None:
        kv.transact(lambda t: t.put(key, str(len(t.list(prefix)))))

    with (
        cluster("--nodes", "3", "--groups", str(groups)) as running,
        shardkv.connect(running.endpoints) as kv,
    ):
        kv.put_many({f"item/{number:05}": VALUE for number in range(KEYS)})
        kv.put_many({f"{{tag}}item/{number}": VALUE for number in range(LISTED_KEYS)})
        calls: dict[str, Call] = {
            "put": lambda n: kv.put(f"out/{n}", VALUE),
            "get": lambda n: kv.transact(lambda t: t.put(f"out/{n}", t[listed(n) + "0"] or b"")),
            "list": lambda n: count_into(kv, listed(n), f"out/{n}"),
            "tag": lambda n: count_into(kv, "{tag}item/", f"{{tag}}out/{n}"),
        }
        return cpu_per_call(running, calls, rounds)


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
    parser.add_argument("--groups", type=int, nargs="*", default=[1, 4, 16])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--scenarios", nargs="*", choices=SCENARIOS, default=[*SCENARIOS])
    parser.add_argument("--seconds", type=float, default=10.0, help="time per scenario")
    parser.add_argument("--out", default="ranges", help="name of the result file")
    options = parser.parse_args(arguments)
    costs, fairness = [], []
    for groups in options.groups:
        costs.append({"groups": groups, "calls": measure_costs(groups, options.rounds)})
        for name, rounds in costs[-1]["calls"].items():
            print(f"{groups:2} groups  {name:5} {median(one['cpu_us'] for one in rounds):8.0f} µs")
    for row in measure_fairness(options.scenarios, options.seconds) if options.scenarios else ():
        print(*[f"{value:.1f}" if type(value) is float else value for value in row.values()])
        fairness.append(row)
    save(options.out, options, costs=costs, fairness=fairness)


if __name__ == "__main__":
    main()
