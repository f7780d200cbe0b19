"""Measure the latency that clients see while a fourth node joins and takes its share.

Three nodes hold 110 MB in one group. Three blocking clients, each in its own process, together
start 150 calls per second on a fixed schedule, half of them puts. A fourth node then starts, and
the cluster rebalances by itself. Each run starts from a copy of the same data directories, and is
divided into three periods:

- *before*: the 15 seconds before the first shard starts to migrate.
- *during*: from then until every shard is served by its final group and dropped by the old one.
- *after*: the next 20 seconds, in which the old group's replicas free the space of the rows.

A call's latency counts from its actual start. A client whose call takes longer than its interval
starts the next ones late, so the benchmark also reports how far a client fell behind its schedule.

Examples:

    python -m bench.join                       # three runs with clients and one without
    python -m bench.join --data build/join     # keep the filled data directories for the next time
"""

import argparse
import contextlib
import multiprocessing
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import shardkv
from bench.cluster import BASE_PORT, PROGRAM, Running
from bench.growth import filled, on_the_loop, settle
from bench.measuring import quantile, save
from shardkv.cli.bench import Workload

NODES: Final = 4
CLIENTS: Final = 3
PREFIX: Final = b"join/"
WARM_UP_SECONDS: Final = 10.0
"""Nodes compact their logs about 10 seconds after they start, which must not inflate *before*."""
BEFORE_SECONDS: Final = 15.0
AFTER_SECONDS: Final = 20.0
POLL_SECONDS: Final = 0.5
WAIT_SECONDS_MAX: Final = 300.0


class Call(NamedTuple):
    """One client call. Times are `time.monotonic()` values, which all processes share."""

    is_put: bool
    due: float
    started: float
    ended: float


def run_client(
    endpoints: Sequence[str], number: int, options: argparse.Namespace, stop_file: Path
) -> list[Call]:
    """Make calls on a fixed schedule until `stop_file` exists."""
    rng, interval = Random(number), CLIENTS / options.rate
    calls: list[Call] = []
    with shardkv.connect(endpoints, timeout=60) as kv:
        first = (time.monotonic() // interval + 1 + number / CLIENTS) * interval
        while not stop_file.exists():
            key, is_put = PREFIX + b"%d" % rng.randrange(options.keys), rng.random() < 0.5
            value, due = rng.randbytes(options.size), first + len(calls) * interval
            time.sleep(max(0.0, due - time.monotonic()))
            started = time.monotonic()
            if is_put:
                kv.put(key, value)
            else:
                kv.get(key)
            calls.append(Call(is_put, due, started, time.monotonic()))
    return calls


def summarize(calls: Sequence[Call], begin: float, end: float) -> dict[str, float]:
    """Return the statistics of the calls that were due in an interval."""
    inside = [call for call in calls if begin <= call.due < end]
    found = {
        "calls": len(inside),
        "behind_ms": 1000 * max(call.started - call.due for call in inside),
    }
    for name, is_put in (("get", False), ("put", True)):
        took = [1000 * (call.ended - call.started) for call in inside if call.is_put == is_put]
        found |= {f"{name}_p50_ms": quantile(took, 0.5), f"{name}_p99_ms": quantile(took, 0.99)}
    return found


def endpoint(number: int) -> str:
    return f"127.0.0.1:{BASE_PORT + 10 * number}"


@contextlib.contextmanager
def node(data: Path, number: int) -> Iterator[int]:
    """Run `shardkv auto` for a node, numbered from 0, and yield its process ID."""
    name = f"n{number + 1}"
    settings = {
        "NODE": name, "DATA": str(data / name), "CLIENT": endpoint(number), "BALLAST_BYTES": "0",
        "SEEDS": ",".join(map(endpoint, range(NODES - 1))),
    }  # fmt: skip
    environment = os.environ | {f"SHARDKV_{key}": text for key, text in settings.items()}
    with (data / f"{name}.log").open("ab") as log:
        process = subprocess.Popen([*PROGRAM, "auto"], env=environment, stdout=log, stderr=log)
    try:
        yield process.pid
    finally:
        process.terminate()
        process.wait()


@contextlib.contextmanager
def three_nodes(data: Path) -> Iterator[Running]:
    """Run the first three nodes, and yield once all of them are ready and vote."""
    with contextlib.ExitStack() as stack:
        pids = tuple(stack.enter_context(node(data, number)) for number in range(NODES - 1))
        running = Running(tuple(map(endpoint, range(NODES))), pids, data)
        for _ in polls("the first three nodes to become ready"):
            states = [state_of(running, number) for number in range(NODES - 1)]
            if all(state and state["ready"] for state in states) and all(
                len(group["voters"]) == NODES - 1 for state in states for group in state["groups"]
            ):
                break
        yield running


def polls(what: str) -> Iterator[float]:
    """Yield the time at regular intervals, and raise `TimeoutError` after `WAIT_SECONDS_MAX`."""
    until = time.monotonic() + WAIT_SECONDS_MAX
    while (now := time.monotonic()) < until:
        yield now
        time.sleep(POLL_SECONDS)
    raise TimeoutError(f"timed out after {WAIT_SECONDS_MAX:.0f} s waiting for {what}")


def state_of(running: Running, number: int) -> dict[str, Any]:
    """Return a node's `/status` response, or an empty dictionary if it is not listening yet."""
    try:
        return running.state(number)
    except OSError:
        return {}


def is_migrating(running: Running) -> bool:
    """Return whether a group on the first node has a shard that it sends or receives.

    That node has a replica of the old group, which is the source of every shard.
    """
    groups = running.state(0)["groups"]
    return any(shard["phase"] != "serving" for group in groups for shard in group["shards"])


def join(running: Running) -> tuple[float, float]:
    """Wait for the rebalancing that the fourth node causes, and return its start and end."""
    begun = next(now for now in polls("the first shard to migrate") if is_migrating(running))
    ended = begun
    for now in polls("the migrations to finish"):
        if is_migrating(running):
            ended = now + POLL_SECONDS / 2
        elif now >= ended + AFTER_SECONDS:
            break
    return begun - POLL_SECONDS, ended


def measure(template: Path, options: argparse.Namespace, clients: int) -> dict[str, Any]:
    """Let a fourth node join a copy of the cluster in `template`."""
    with contextlib.ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shardkv-bench-")))
        shutil.copytree(template, data, dirs_exist_ok=True)
        os.sync()
        running = stack.enter_context(three_nodes(data))
        time.sleep(WARM_UP_SECONDS)
        stack.enter_context(node(data, NODES - 1))
        spawn = multiprocessing.get_context("spawn")
        pool = stack.enter_context(ProcessPoolExecutor(CLIENTS, mp_context=spawn))
        stop_file, seeds = data / "stop", running.endpoints[: NODES - 1]
        loads = [pool.submit(run_client, seeds, at, options, stop_file) for at in range(clients)]
        try:
            begun, ended = join(running)
        finally:
            stop_file.touch()
        calls = [call for load in loads for call in load.result()]
        groups = running.state(NODES - 1)["groups"]
        found: dict[str, Any] = {
            "seconds": ended - begun,
            "shards_on_new_node": sum(len(group["shards"]) for group in groups),
        }
    print(f"{clients} clients: {found['shards_on_new_node']} shards in {found['seconds']:.1f} s")
    periods = {
        "before": (begun - BEFORE_SECONDS, begun),
        "during": (begun, ended),
        "after": (ended, ended + AFTER_SECONDS),
    }
    for name, period in periods.items() if calls else ():
        found[name] = summarize(calls, *period)
        print(f"  {name}:", *(f"{key} {value:.1f}" for key, value in found[name].items()))
    return found


def prepare(template: Path, options: argparse.Namespace) -> None:
    """Create and fill the data directories of three nodes."""
    template.mkdir(parents=True)
    load = Workload(clients=1, seconds=0, value_bytes=options.size, prefix=PREFIX)
    with three_nodes(template) as running:
        first_three = Running(running.endpoints[: NODES - 1], running.pids)
        on_the_loop(filled(first_three, 0, options.keys, load))
        settle(first_three)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=110_000)
    parser.add_argument("--size", type=int, default=1000, help="value size in bytes")
    parser.add_argument("--rate", type=int, default=150, help="calls per second of all clients")
    parser.add_argument("--runs", type=int, default=3, help="runs with clients")
    parser.add_argument("--idle-runs", type=int, default=1, help="runs without clients")
    parser.add_argument("--data", type=Path, help="where to keep the filled data directories")
    parser.add_argument("--out", default="join", help="name of the result file")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="shardkv-bench-") as scratch:
        template = vars(options).pop("data") or Path(scratch) / "template"
        if not template.exists():
            prepare(template, options)
        runs = [measure(template, options, CLIENTS) for _ in range(options.runs)]
        idle = [measure(template, options, 0) for _ in range(options.idle_runs)]
    save(options.out, options, runs=runs, idle=idle)


if __name__ == "__main__":
    main()
