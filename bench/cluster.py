"""Start clusters of real processes for the benchmarks.

`python -m bench.cluster` starts a cluster, prints its addresses and stops it.
"""

import contextlib
import errno
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from bench.delay_proxy import NODE_HOST, PROXY_HOST, delay_proxy

BASE_PORT: Final = int(os.environ.get("BENCH_PORT", "8300"))
PORTS_A_CLUSTER: Final = 100
"""Distance between the base ports of concurrent clusters, which is enough for 10 nodes."""
PROGRAM: Final = (sys.executable, "-P", "-m", "shardkv")
STARTED_SECONDS_MAX: Final = 120.0
PEER_PORTS: Final = (1, 5)
"""Distances from a node's client port to its peer port and to the port for direct connections that
accompanies it."""
CLUSTERS_MAX: Final = 100
RESERVATION_PORT: Final = 98
"""Distance from a cluster's base port to the port whose socket reserves the block."""


def fetch(request: str | urllib.request.Request, context: ssl.SSLContext | None) -> bytes:
    """Return the body of a response. An error status raises `HTTPError`, which is an `OSError`."""
    try:
        with urllib.request.urlopen(request, timeout=10, context=context) as response:
            return bytes(response.read())
    except urllib.error.HTTPError as error:
        error.close()
        raise


@dataclass(frozen=True, slots=True)
class Running:
    """A running cluster: its nodes' client addresses and process IDs, and its data directory."""

    endpoints: tuple[str, ...]
    pids: tuple[int, ...]
    data: Path = Path()
    program: tuple[str, ...] = PROGRAM
    tls_ca: str | None = None
    _restarted: "dict[int, subprocess.Popen[bytes]]" = field(default_factory=dict)

    def pid(self, number: int) -> int:
        """Return the current process ID of a node. Nodes are numbered from 0."""
        again = self._restarted.get(number)
        return self.pids[number] if again is None else again.pid

    def directory(self, number: int) -> Path:
        return self.data / f"n{number + 1}"

    def kill(self, number: int, how: signal.Signals = signal.SIGKILL) -> None:
        """Send a terminating signal to a node and wait until it exits."""
        pid, again = self.pid(number), self._restarted.get(number)
        os.kill(pid, how)
        if again is not None:
            again.wait()
        while _runs(pid):
            time.sleep(0.005)

    def start(self, number: int) -> None:
        """Restart a node with the command that `shardkv up` suggests, without waiting for it."""
        self.adopt(number, self.directory(number))

    def adopt(self, number: int, directory: Path) -> None:
        """Start a node from its data directory. The node is stopped with the cluster."""
        command = [*self.program, "node", "--data", str(directory)]
        self._restarted[number] = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
        )

    def state(self, number: int) -> dict[str, Any]:
        """Return a node's `/status` response. Raises `OSError` if the node is unreachable."""
        said: dict[str, Any] = json.loads(self._get(number, "/status"))
        return said

    def metric(self, number: int, name: str) -> float:
        """Return the value of a metric from a node's `/metrics`, summed over all labels."""
        lines = self._get(number, "/metrics").decode().splitlines()
        fitting = (line for line in lines if line.startswith((name + " ", name + "{")))
        return sum(float(line.rpartition(" ")[2]) for line in fitting)

    def _get(self, number: int, path: str) -> bytes:
        host, _, port = self.endpoints[number].rpartition(":")
        url = f"{'https' if self.tls_ca else 'http'}://{host}:{int(port) + 2}{path}"
        context = ssl.create_default_context(cafile=self.tls_ca) if self.tls_ca else None
        return fetch(url, context)

    def leader(self, gid: int = 1) -> int:
        """Wait until a group has a leader, and return the leader's node number."""
        until = time.monotonic() + STARTED_SECONDS_MAX
        while time.monotonic() < until:
            for number in range(len(self.endpoints)):
                with contextlib.suppress(OSError):
                    groups = self.state(number)["groups"]
                    if any(g["gid"] == gid and g["role"] == "leader" for g in groups):
                        return number
            time.sleep(0.05)
        raise RuntimeError(f"group {gid} has no leader")


@contextlib.contextmanager
def reserved_ports() -> Iterator[int]:
    """Reserve a block of ports that no other benchmark's cluster uses, and yield the first."""
    for place in range(CLUSTERS_MAX):
        base = BASE_PORT + PORTS_A_CLUSTER * place
        with socket.socket() as reservation:
            try:
                reservation.bind(("127.0.0.1", base + RESERVATION_PORT))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    continue
                raise
            yield base
            return
    raise RuntimeError(f"no block of ports from {BASE_PORT} is free; set BENCH_PORT")


@contextlib.contextmanager
def cluster(
    *flags: str,
    program: tuple[str, ...] = PROGRAM,
    environment: Mapping[str, str] | None = None,
    data: Path | None = None,
    backup: Path | None = None,
) -> Iterator[Running]:
    """Run `shardkv up` in a temporary directory, and yield once the cluster is ready.

    Args:
        program: The command that runs `shardkv`.
        environment: The nodes' environment; by default, that of this process.
        data: A directory to use instead, which is kept and may already hold a cluster.
        backup: A backup to restore first, onto three nodes.
    """
    with (
        reserved_ports() as port,
        tempfile.TemporaryDirectory(prefix="shardkv-bench-") as temporary,
        tempfile.NamedTemporaryFile(prefix="shardkv-bench-", suffix=".log") as log,
    ):
        directory = temporary if data is None else str(data)
        place = "--data", directory, "--base-port", str(port)
        if backup is not None:
            restore = [*program, "restore", str(backup), "--nodes", "3", *place]
            if subprocess.run(restore, stdout=log, stderr=log, check=False).returncode:
                raise RuntimeError(f"`shardkv restore` failed: {Path(log.name).read_text()[-400:]}")
        command = [*program, "up", *place, *flags]
        process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=log, text=True, env=environment
        )
        assert process.stdout is not None
        running: Running | None = None
        try:
            nodes = []
            while (line := process.stdout.readline().strip()) != "ready":
                if not line:
                    raise RuntimeError("`shardkv up` exited before the cluster was ready")
                if not line.startswith("page "):
                    nodes.append(line.split())
            endpoints, pids = tuple(n[2] for n in nodes), tuple(int(n[4]) for n in nodes)
            tls_ca = (environment or os.environ).get("SHARDKV_TLS_CA")
            running = Running(endpoints, pids, Path(directory), program, tls_ca)
            yield running
        except Exception:
            print(Path(log.name).read_text(errors="replace")[-4000:], file=sys.stderr)
            raise
        finally:
            for again in running._restarted.values() if running is not None else ():
                again.kill()
                again.wait()
            process.send_signal(signal.SIGINT)
            process.communicate()


@contextlib.contextmanager
def delayed_cluster(
    nodes: int,
    seconds: float | None,
    *,
    program: tuple[str, ...] = PROGRAM,
    environment: Mapping[str, str] = os.environ,
) -> Iterator[Running]:
    """Run one group whose peer traffic is delayed by `seconds` each way; see `delay_proxy.py`.

    The nodes run `shardkv auto`, because `shardkv up` cannot advertise a separate peer address.

    Args:
        seconds: None starts no proxy, for use with `network.delayed`.
    """
    with contextlib.ExitStack() as stack:
        base = stack.enter_context(reserved_ports())
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shardkv-bench-")))
        log = stack.enter_context((data / "startup.log").open("ab"))
        ports = [base + 10 * number for number in range(nodes)]
        endpoints = tuple(f"{NODE_HOST}:{port}" for port in ports)
        processes = []
        for number, port in enumerate(ports):
            settings = {
                "NODE": f"n{number + 1}", "DATA": str(data / f"n{number + 1}"), "GROUPS": "1",
                "SEEDS": ",".join(endpoints), "CLIENT": endpoints[number],
                "PEER": f"{PROXY_HOST}:{port + 1}", "LISTEN_HOST": NODE_HOST,
            }  # fmt: skip
            own = {**environment, **{f"SHARDKV_{key}": text for key, text in settings.items()}}
            process = subprocess.Popen([*program, "auto"], env=own, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            processes.append(process)
        running = Running(endpoints, tuple(process.pid for process in processes), data, program)
        peer_ports = [port + distance for port in ports for distance in PEER_PORTS]
        if seconds is not None:
            stack.enter_context(delay_proxy(peer_ports, seconds))
        until = time.monotonic() + STARTED_SECONDS_MAX
        while not _has_all_voters(running):
            if time.monotonic() > until or any(p.poll() is not None for p in processes):
                tail = Path(log.name).read_text(errors="replace")[-4000:]
                raise RuntimeError(f"the nodes behind the delay proxy formed no cluster:\n{tail}")
            time.sleep(0.1)
        yield running


def _has_all_voters(running: Running) -> bool:
    """Return whether every node is ready and knows that all nodes vote in group 1."""
    nodes = len(running.endpoints)
    try:
        states = [running.state(number) for number in range(nodes)]
    except OSError:  # A node is not listening yet.
        return False
    return all(
        state["ready"] and any(g["gid"] == 1 and len(g["voters"]) == nodes for g in state["groups"])
        for state in states
    )


def _runs(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state not in "ZX"


if __name__ == "__main__":
    with cluster(*sys.argv[1:]) as running:
        print(*running.endpoints)
