"""Measure the CPU time of listings, and how a large one affects another client's latency.

    python -m bench.listing [--keys 100000] [--rounds 7] [--baseline VENV] [--no-etcd]

Each store has three nodes with fsync enabled, and the stores take turns within each round. One
blocking client lists keys with their 100-byte values. Last, it deletes the large prefix while
another client keeps writing, adds 10 keys to that prefix, and lists them.
`bench.single_client` measures ordinary small listings.
"""

import argparse
import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from bench import scans
from bench.measuring import median, quantile, save
from bench.scans import Store

FEW: Final = 10
LARGE, AFTER_DELETES, DISTURBED = "large", "after deletes", "disturbed"

Round = dict[str, float]


def cost(store: Store, prefix: str, keys: int, seconds: float) -> Round:
    """Return the latency and the CPU time of one listing."""
    before = store.node_cpu_seconds()
    found = store.client.call("listings", prefix, keys, seconds)
    nodes, times = store.node_cpu_seconds() - before, len(found["took_ms"])
    return {
        "p50_ms": median(found["took_ms"]),
        "client_ms": found["cpu_seconds"] / times * 1e3,
        "nodes_ms": nodes / times * 1e3,
        "cpu_ms": (found["cpu_seconds"] + nodes) / times * 1e3,
    }


def disturbance(store: Store, keys: int, seconds: float) -> Round:
    """Return the latency of another client's puts and gets during large listings."""
    with store.other.probing() as took:
        store.client.call("listings", "large/", keys, seconds)
    return {"p50_ms": quantile(took, 0.5), "p99_ms": quantile(took, 0.99)}


def measure(stores: Mapping[str, Store], options: argparse.Namespace) -> dict[str, Any]:
    rows: dict[str, dict[str, list[Round]]] = {}

    def add_rounds(row: str, one: Callable[[Store], Round], names: list[str]) -> None:
        for _ in range(options.rounds):
            for name in names:
                rows.setdefault(row, {}).setdefault(name, []).append(one(stores[name]))

    keys, seconds, names = options.keys, options.seconds, list(stores)
    for store in stores.values():
        store.client.call("load", "large/", keys)
    for store in stores.values():  # This warms up the caches, and lets the nodes finish loading.
        store.client.call("listings", "large/", keys, 4 * seconds)
    add_rounds(LARGE, partial(cost, prefix="large/", keys=keys, seconds=seconds), names)
    add_rounds(DISTURBED, partial(disturbance, keys=keys, seconds=3 * seconds), names)
    for name, store in stores.items():  # No store may get more idle time to recover than another.
        with store.other.probing():
            store.client.call("delete", "large/", keys)
        store.client.call("load", "large/", FEW)
        add_rounds(AFTER_DELETES, partial(cost, prefix="large/", keys=FEW, seconds=seconds), [name])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=100_000, help="size of the large listing")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.7, help="length of each measurement")
    scans.add_options(parser, "listing")
    options = parser.parse_args()
    builds = scans.builds(options)
    with contextlib.ExitStack() as stack:
        stores = {
            name: stack.enter_context(scans.started(name, build, options.groups))
            for name, build in builds.items()
        }
        rows = measure(stores, options)
    for row, by_store in rows.items():
        for name, rounds in by_store.items():
            figures = [f"{key} {median(one[key] for one in rounds):8.2f}" for key in rounds[0]]
            print(f"{row:14} {name:9}", *figures)
    save(options.out, options, rows=rows, **scans.versions(builds))


if __name__ == "__main__":
    main()
