"""The clusters and clients that the benchmarks of listings and prefix deletes share."""

import argparse
import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.builds import BenchmarkError, Build
from bench.cluster import cluster
from bench.measuring import precise_cpu_seconds
from bench.stores import ETCD, HOST, OURS, Etcd, require_programs

BASELINE: Final = "baseline"
WORKER: Final = Path(__file__).parent / "generators/scan_worker.py"


class Client:
    """A `scan_worker.py` or `single_client_worker.py` process."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process

    @classmethod
    @contextlib.contextmanager
    def started(cls, command: Sequence[str]) -> Iterator["Client"]:
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
            try:
                yield cls(process)
            finally:
                process.kill()

    def call(self, *command: object) -> Any:
        return self._exchange(json.dumps(command))

    @contextlib.contextmanager
    def probing(self) -> Iterator[list[float]]:
        """Send puts and gets during the block. Afterward, the list has their latencies in ms."""
        took: list[float] = []
        self.call("probe")
        yield took
        took += self._exchange("")

    def _exchange(self, line: str) -> Any:
        assert self._process.stdin is not None and self._process.stdout is not None
        print(line, file=self._process.stdin, flush=True)
        if not (answer := self._process.stdout.readline()):
            raise BenchmarkError("a client failed; see its error above")
        return json.loads(answer)


@dataclass(frozen=True, slots=True)
class Store:
    """Three nodes, the client that is measured, and another one that is disturbed by it."""

    pids: Sequence[int]
    client: Client
    other: Client

    def node_cpu_seconds(self) -> float:
        return sum(map(precise_cpu_seconds, self.pids))


def add_options(parser: argparse.ArgumentParser, out: str) -> None:
    parser.add_argument(
        "--baseline", type=Path, metavar="VENV", help="also measure this virtualenv's shardkv"
    )
    parser.add_argument("--no-etcd", action="store_true", help="do not measure etcd")
    parser.add_argument("--groups", type=int, default=2)
    parser.add_argument("--out", default=out, help="name of the result file")


def builds(options: argparse.Namespace) -> dict[str, Build]:
    """Return the stores to measure by name. etcd's client runs on this build's interpreter."""
    found = {OURS: Build.of(Path(sys.prefix))}
    if options.baseline:
        found[BASELINE] = Build.of(options.baseline)
    if not options.no_etcd:
        require_programs({found[OURS].etcd: "etcd-server"})
        found[ETCD] = found[OURS]
    return found


def versions(measured: dict[str, Build]) -> dict[str, Any]:
    """Describe the other stores for a result file."""
    found: dict[str, Any] = {ETCD: Etcd.version()} if ETCD in measured else {}
    return found | ({BASELINE: measured[BASELINE].about} if BASELINE in measured else {})


@contextlib.contextmanager
def started(name: str, build: Build, groups: int) -> Iterator[Store]:
    """Start a cluster and its clients. Those of etcd use its leader."""
    with contextlib.ExitStack() as stack:
        if name == ETCD:
            etcd = stack.enter_context(Etcd.started(build))
            pids = tuple(etcd.pids().values())
            python, addresses = build.etcd_python(), [f"{HOST}:{etcd.grpc_port(etcd.leader())}"]
        else:
            running = stack.enter_context(cluster("--groups", str(groups), program=build.program))
            pids, python, addresses = running.pids, build.python, list(running.endpoints)
        command = [str(python), "-P", str(WORKER), name, *addresses]
        clients = [stack.enter_context(Client.started(command)) for _ in range(2)]
        store = Store(pids, *clients)
        store.other.call("load", "live/", 500)  # This opens its sessions.
        yield store
