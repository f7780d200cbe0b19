"""Measure how long a prefix delete takes, and how it affects another client's latency.

    python -m bench.range_delete [--keys 1000000] [--seconds 3] [--baseline VENV] [--no-etcd]

Each store has three nodes with fsync enabled, and the stores run one after another. One client
alternates puts and gets on unrelated keys, first alone and then during the delete.
"""

import argparse
import time

from bench import scans
from bench.measuring import quantile, save


def measure(store: scans.Store, keys: int, seconds: float) -> dict[str, float]:
    store.client.call("load", "old/", keys)
    with store.other.probing():
        time.sleep(seconds)  # Lets compaction finish.
    with store.other.probing() as usual:
        time.sleep(seconds)
    cpu = store.node_cpu_seconds()
    with store.other.probing() as disturbed:
        took = store.client.call("delete", "old/", keys)
    return {
        "seconds": took,
        "node_cpu_seconds": store.node_cpu_seconds() - cpu,
        "usual_p50_ms": quantile(usual, 0.5),
        "during_p50_ms": quantile(disturbed, 0.5),
        "usual_p99_ms": quantile(usual, 0.99),
        "during_p99_ms": quantile(disturbed, 0.99),
        "during_max_ms": max(disturbed),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=3.0, help="length of each idle period")
    scans.add_options(parser, "range-delete")
    options = parser.parse_args()
    builds, stores = scans.builds(options), {}
    for name, build in builds.items():
        with scans.started(name, build, options.groups) as store:
            stores[name] = measure(store, options.keys, options.seconds)
        print(f"{name:9}", *[f"{key} {figure:.2f}" for key, figure in stores[name].items()])
    save(options.out, options, stores=stores, **scans.versions(builds))


if __name__ == "__main__":
    main()
