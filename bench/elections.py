"""Count needless elections: on an overloaded machine, and with a long delay between nodes.

No node fails, so every election deposes a leader that was only busy or far away. The scenarios run
one after the other. The delay needs root.

examples:
  python -m bench.elections
  python -m bench.elections --seconds 60 --scenarios distant --out /tmp/elections
"""

import argparse
import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from itertools import count
from typing import Any, Final

import shardkv
from bench import network
from bench.builds import BenchmarkError
from bench.cluster import Running, cluster, delayed_cluster
from bench.failover import stopped
from bench.measuring import about, save
from bench.stores import NODES

BUSY_PROCESSES_PER_CORE: Final = 4
BATCH_KEYS: Final = 1000
VALUE_BYTES: Final = 1000
BATCHES: Final = 50
"""The writer overwrites this many batches in turn, which limits the size of the data."""
DELAY_SECONDS: Final = 0.1
"""The one-way delay between nodes."""
PAUSE_SECONDS: Final = 0.3
"""Long enough for the followers to probe the leader, and shorter than any election timeout."""
PAUSE_INTERVAL_SECONDS: Final = 5.0
SETTLE_SECONDS: Final = 5.0
"""Time for a new cluster to finish its own leadership transfers, which also raise terms."""


def overloaded(seconds: float) -> dict[str, Any]:
    """Write in bulk while other processes compete for every core."""
    with contextlib.ExitStack() as stack:
        running = stack.enter_context(cluster("--groups", "1"))
        time.sleep(SETTLE_SECONDS)
        for _ in range(BUSY_PROCESSES_PER_CORE * (os.cpu_count() or 1)):
            busy = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(busy.kill)
        return _count_elections(running, seconds, BATCH_KEYS, time.sleep)


def distant(seconds: float) -> dict[str, Any]:
    """Write across a slow network, and briefly pause the leader so that followers probe it."""
    if not network.is_supported():
        raise BenchmarkError(f"the delay between nodes needs {network.REQUIREMENTS}")
    with (
        network.private_network(),
        network.delayed(DELAY_SECONDS),
        delayed_cluster(NODES, None) as running,
    ):

        def pause_leader(interval: float) -> None:
            time.sleep(interval - PAUSE_SECONDS)
            with stopped(running.pid(running.leader())):
                time.sleep(PAUSE_SECONDS)

        time.sleep(SETTLE_SECONDS)
        return _count_elections(running, seconds, 1, pause_leader)


SCENARIOS: Final = {"overloaded": overloaded, "distant": distant}


def _count_elections(
    running: Running, seconds: float, batch_keys: int, wait: Callable[[float], None]
) -> dict[str, Any]:
    """Write for `seconds`, and return how far the terms of all groups rose.

    Args:
        wait: Called repeatedly during the writes, with the time that it should take.
    """

    def terms() -> int:
        return int(max(running.metric(node, "shardkv_raft_term") for node in range(NODES)))

    def write() -> int:
        with shardkv.connect(running.endpoints, timeout=60) as kv:
            for batch in count():
                if time.monotonic() >= deadline:
                    break
                value = os.urandom(VALUE_BYTES)
                kv.put_many({f"{batch % BATCHES}/{key}": value for key in range(batch_keys)})
            return batch * batch_keys

    before, deadline = terms(), time.monotonic() + seconds
    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(write)
        try:
            while not writing.done():
                wait(PAUSE_INTERVAL_SECONDS)
        finally:
            deadline = 0.0  # Stops the writer after an error or Ctrl-C.
    return {"elections": terms() - before, "writes": writing.result(), "load": os.getloadavg()[0]}


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.elections",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seconds", type=int, default=600, help="per scenario (default: 600)")
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--out", default="elections", help="a name in bench/results, or a path")
    options = parser.parse_args(arguments)
    machine, found = about(vars(options)), {}
    try:
        for name in options.scenarios:
            # A process's client thread stays in the network namespace in which it was started.
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
                found[name] = process.submit(SCENARIOS[name], options.seconds).result()
            print(name, found[name], flush=True)
            save(options.out, options, about=machine, scenarios=found)
    except BenchmarkError as error:
        print(f"bench: {error}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the nodes, as Ctrl-C does.
    sys.exit(main(sys.argv[1:]))
