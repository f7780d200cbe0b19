"""Measure `count`, `du` and `ctl verify` on large data, and what a light client notices.

    python -m bench.reports [--keys 1000000] [--value-bytes 4000] [--data DIR] [--checkout DIR]

The default load needs 13 GB of disk space. With `--data`, a later run reuses it.
"""

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.builds import ETCD_PROGRAM, ROOT, BenchmarkError, Build
from bench.cluster import cluster
from bench.large_data.dataset import PREFIX
from bench.large_data.deployment import Client
from bench.large_data.nodes import Nodes
from bench.measuring import about, cpu_seconds, positive, save

TARGET_SECONDS: Final = {"count": 5, "du": 20, "ctl verify": 90}
"""The targets for a million keys of 4,000 bytes."""
NO_REPORT: Final = "no report"
QUIET_SECONDS: Final = 5.0
LOAD_SECONDS_MAX: Final = 3600.0


def run_report(nodes: Nodes, name: str, keys: int, seconds: float) -> None:
    """Run a command, and check that it found every key, or that the replicas are identical."""
    if name == "ctl verify":
        nodes.command("ctl", "verify", seconds=seconds)
        return
    result = json.loads(nodes.command(name, PREFIX, "--json", seconds=seconds))
    found = result["count" if name == "count" else "keys"]
    if found != keys:
        raise BenchmarkError(f"`shardkv {name}` found {found} keys instead of {keys}")


def measure(nodes: Nodes, light: Client, action: Callable[[], None]) -> dict[str, float]:
    def node_cpu_seconds() -> float:
        return sum(map(cpu_seconds, nodes.pids().values()))

    light.run("start_light")
    cpu, began = node_cpu_seconds(), time.monotonic()
    action()
    seconds = time.monotonic() - began
    calls = light.run("stop", "light")
    if calls["failed_calls"]:
        raise BenchmarkError(f"the light client's calls failed: {calls['failed_calls']}")
    return {
        "seconds": seconds,
        "node_cpu_seconds": node_cpu_seconds() - cpu,
        "calls_per_second": calls["calls"] / seconds,
        "p99_ms": 1000 * calls["p99_call_seconds"],
        "max_ms": 1000 * calls["longest_call_seconds"],
    }


def measure_all(build: Build, options: argparse.Namespace) -> dict[str, dict[str, float]]:
    is_loaded = options.data is not None and options.data.exists()
    with contextlib.ExitStack() as stack:
        running = stack.enter_context(cluster(program=build.program, data=options.data))
        nodes = Nodes(running)
        settings = {
            "keys": options.keys,
            "value_bytes": options.value_bytes,
            "method": "put_many",
            "endpoints": running.endpoints,
        }
        client = Client("bench.large_data.worker", settings, ROOT)
        stack.callback(client.close)
        if not is_loaded:
            client.run("write_all", False, 1, seconds=LOAD_SECONDS_MAX)
        client.run("warm_up")
        time.sleep(QUIET_SECONDS)
        actions = {NO_REPORT: partial(time.sleep, QUIET_SECONDS)}
        for name in TARGET_SECONDS:
            actions[name] = partial(run_report, nodes, name, options.keys, options.step_seconds)
        steps = {}
        for name, action in actions.items():
            steps[name] = measure(nodes, client, action)
            figures = [f"{key} {figure:.1f}" for key, figure in steps[name].items()]
            print(f"{name:10}", *figures, flush=True)
        return steps


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    add = parser.add_argument
    add("--keys", type=int, default=1_000_000)
    add("--value-bytes", type=int, default=4000)
    add("--step-seconds", type=positive, default=600.0, help="the time after which a report fails")
    add("--data", type=Path, help="keep the cluster here; if the directory exists, skip the load")
    add("--checkout", type=Path, help="run the nodes and the commands from this checkout")
    add("--out", default="reports", help="the name of the result file")
    options = parser.parse_args(arguments)
    build = Build.of(Path(sys.prefix), ETCD_PROGRAM, options.checkout)
    recorded: dict[str, Any] = {"keys": options.keys, "value_bytes": options.value_bytes}
    described = about(recorded) | build.about
    save(options.out, recorded, about=described, steps=measure_all(build, options))


if __name__ == "__main__":
    main()
