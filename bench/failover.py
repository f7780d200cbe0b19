"""The write outage that a blocking client sees when the leader is killed, hangs or loses power."""

import contextlib
import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

from bench import network
from bench.builds import BenchmarkError, Build
from bench.generators.blocking import Worker
from bench.stores import NODES, WAIT_SECONDS_MAX, Cluster, Etcd, Shardkv

ETCD_TIMEOUT_SECONDS: Final = 0.1
"""etcd holds a write that it forwarded to a dead leader for 7 seconds, and its client does not
retry. A short timeout with retries measures etcd's election instead of that wait."""
STEADY_SECONDS: Final = 0.6
"""The minimum time for which the client writes before the fault, and after it."""
HEARTBEAT_SECONDS: Final = 0.1
"""The default of both stores. Each fault begins at a random point between two heartbeats."""
PORTS_PER_NODE: Final = 10
KILL: Final = "kill"
HANG: Final = "hang"
POWER_LOSS: Final = "power loss"


@contextlib.contextmanager
def stopped(pid: int) -> Iterator[None]:
    """Pause a process with SIGSTOP."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def _killed(cluster: Cluster, node: int) -> Iterator[None]:
    cluster.kill(node)
    yield
    cluster.restart(node)


def _hung(cluster: Cluster, node: int) -> contextlib.AbstractContextManager[None]:
    return stopped(list(cluster.pids().values())[node])


@contextlib.contextmanager
def _powered_off(cluster: Cluster, node: int) -> Iterator[None]:
    port = cluster.grpc_port(node)
    with _hung(cluster, node), network.disconnected(port, port + PORTS_PER_NODE - 1):
        yield


FAULTS: Final[dict[str, Callable[[Cluster, int], contextlib.AbstractContextManager[None]]]] = {
    KILL: _killed,
    HANG: _hung,
    POWER_LOSS: _powered_off,
}


def measure(
    build: Build, stores: Sequence[type[Shardkv] | type[Etcd]], trials: int
) -> dict[str, list[dict[str, Any]]]:
    """Inject each fault into each store's leader `trials` times, alternating between the stores."""
    with contextlib.ExitStack() as stack:
        faults = list(FAULTS)
        if network.is_supported():
            stack.enter_context(network.private_network())
        else:
            faults.remove(POWER_LOSS)
            print(f"bench: skipping {POWER_LOSS}: it needs {network.REQUIREMENTS}", file=sys.stderr)
        clusters = [stack.enter_context(store.started(build)) for store in stores]
        outages: dict[str, list[dict[str, Any]]] = {cluster.name: [] for cluster in clusters}
        for _ in range(trials):
            for fault in faults:
                for cluster in clusters:
                    outages[cluster.name].append(_trial(cluster, fault))
        return outages


def outage_seconds(acknowledged: Sequence[float], failed_at: float) -> float:
    """Return the longest gap between two acknowledgements that ends after the fault began."""
    if acknowledged[0] > failed_at:
        raise BenchmarkError("no write succeeded before the fault; rerun on a less busy machine")
    return max(after - before for before, after in pairwise(acknowledged) if after > failed_at)


def _trial(cluster: Cluster, fault: str) -> dict[str, Any]:
    # etcd's client talks to a single node, so it must be given one that survives.
    follower = (cluster.leader() + 1) % NODES
    with Worker.started(cluster, follower, etcd_timeout=ETCD_TIMEOUT_SECONDS) as worker:
        worker.receive()
        worker.send(operation="probe", seconds=WAIT_SECONDS_MAX)
        time.sleep(STEADY_SECONDS + random.uniform(0, HEARTBEAT_SECONDS))
        leader, failed_at = cluster.leader(), time.time()
        with FAULTS[fault](cluster, leader):
            time.sleep(STEADY_SECONDS)
            worker.send()
            result = json.loads(worker.receive())
    cluster.wait_until_serving(leader)
    return {
        "fault": fault,
        "seconds": outage_seconds(result["acknowledged"], failed_at),
        "errors": result["errors"],
    }
