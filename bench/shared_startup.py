"""The part of `bench.shared` that compares opening a shared store with running a node.

Both nodes restart on an existing store with one key. Each time ends when a get has returned, and
the client's modules are already imported.
"""

import socket
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import shardkv
from bench.cluster import PROGRAM, reserved_ports
from bench.measuring import median, memory_megabytes
from shardkv.datadir.shared_files import NodeInfo

KEY: Final = "key"
LATER_OPENS: Final = 9
IDLE_SECONDS: Final = 0.5
POLL_SECONDS: Final = 0.002

Opener = Callable[[], shardkv.Store]


def measure_startup(place: Path, rounds: int) -> dict[str, list[dict[str, float]]]:
    """Return the figures of each round, for the `shared` store and for the ordinary `node`."""
    ways = {"shared": _start_shared, "node": _start_node}
    for name, start in ways.items():
        with shardkv.open(place / name) as kv:
            kv.put(KEY, "value")
        start(place / name)  # This warms up, and is not reported.
    found: dict[str, list[dict[str, float]]] = {name: [] for name in ways}
    for _ in range(rounds):
        for name, start in ways.items():
            found[name].append(start(place / name))
    return found


def stop_shared_node(directory: Path) -> None:
    """Make a node without clients exit now. A plain `open` takes over from it."""
    shardkv.open(directory).close()


def _start_shared(directory: Path) -> dict[str, float]:
    opener = partial(shardkv.open, directory, shared=True)
    figures = _measure(time.perf_counter(), opener, lambda: NodeInfo.read(directory).pid)
    stop_shared_node(directory)
    return figures


def _start_node(directory: Path) -> dict[str, float]:
    log = directory.with_suffix(".log")
    with reserved_ports() as port, log.open("wb") as output:
        client, peer, http = (f"127.0.0.1:{port + offset}" for offset in range(3))
        addresses = ("--client", client, "--peer", peer, "--http", http)
        command = [*PROGRAM, "node", "--data", str(directory), *addresses]
        started = time.perf_counter()
        with subprocess.Popen(command, stdout=output, stderr=output) as node:
            try:
                while not _is_listening(port):  # The backoff of `connect` would add to the time.
                    if node.poll() is not None:
                        raise SystemExit(f"bench: the node did not start:\n{log.read_text()}")
                    time.sleep(POLL_SECONDS)
                return _measure(started, partial(shardkv.connect, client), lambda: node.pid)
            finally:
                node.terminate()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _measure(started: float, opener: Opener, pid: Callable[[], int]) -> dict[str, float]:
    with opener() as kv:
        first = _milliseconds_until_read(kv, started)
        time.sleep(IDLE_SECONDS)
        memory = memory_megabytes(pid(), "VmRSS")
        later = []
        for _ in range(LATER_OPENS):
            started = time.perf_counter()
            with opener() as another:
                later.append(_milliseconds_until_read(another, started))
    return {"first_ms": first, "later_ms": median(later), "rss_mb": memory}


def _milliseconds_until_read(kv: shardkv.Store, started: float) -> float:
    if kv.get(KEY) is None:
        raise SystemExit("bench: the store has lost its key")
    return (time.perf_counter() - started) * 1000
