"""The write outage that a blocking client sees after `kill -9` of the leader."""

import contextlib
import json
import time
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final

from bench.builds import BenchmarkError, Build
from bench.generators.blocking import Worker
from bench.stores import NODES, WAIT_SECONDS_MAX, Cluster, Etcd, Shardkv

ETCD_TIMEOUT_SECONDS: Final = 0.1
"""etcd holds a write that it forwarded to a dead leader for 7 seconds, and its client does not
retry. A short timeout with retries measures etcd's election instead of that wait."""
STEADY_SECONDS: Final = 0.7
"""How long the client writes before the kill, and at least how long after it."""


def measure(
    build: Build, stores: Sequence[type[Shardkv] | type[Etcd]], kills: int
) -> dict[str, list[dict[str, Any]]]:
    """Kill each store's leader `kills` times, alternating between the stores."""
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(store.started(build)) for store in stores]
        outages: dict[str, list[dict[str, Any]]] = {cluster.name: [] for cluster in clusters}
        for _ in range(kills):
            for cluster in clusters:
                outages[cluster.name].append(_kill_leader(cluster))
        return outages


def outage_seconds(acknowledged: Sequence[float], killed_at: float) -> float:
    """Return the longest gap between two acknowledgements that ends after the kill."""
    if acknowledged[0] > killed_at:
        raise BenchmarkError("no write succeeded before the kill; rerun on a less busy machine")
    return max(after - before for before, after in pairwise(acknowledged) if after > killed_at)


def _kill_leader(cluster: Cluster) -> dict[str, Any]:
    # etcd's client talks to a single node, so it must be given one that survives.
    follower = (cluster.leader() + 1) % NODES
    with Worker.started(cluster, follower, etcd_timeout=ETCD_TIMEOUT_SECONDS) as worker:
        worker.receive()
        worker.send(operation="probe", seconds=WAIT_SECONDS_MAX)
        time.sleep(STEADY_SECONDS)
        leader, killed_at = cluster.leader(), time.time()
        cluster.kill(leader)
        time.sleep(STEADY_SECONDS)
        worker.send()
        result = json.loads(worker.receive())
    cluster.restart(leader)
    return {
        "seconds": outage_seconds(result["acknowledged"], killed_at),
        "errors": result["errors"],
    }
