"""etcd driven by its own Go client, for the benchmarks of transactions, locks and watches.

Debian's packages are etcd-server, golang-go and golang-etcd-server-dev.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from bench.builds import ETCD_PROGRAM, Build
from bench.generators.base import Taken, with_cpu
from bench.stores import HOST, Etcd, run
from shardkv.cli.bench import Measurements, Workload

NAME: Final = Etcd.name
SOURCE: Final = Path(__file__).parent / "etcd_load"


class GoClient:
    """Runs `etcd_load` against a cluster's leader."""

    def __init__(self, program: Path, cluster: Etcd, flags: Sequence[str] = ()) -> None:
        self._program = program
        self._cluster = cluster
        self._flags = flags

    def asked(self, what: str, *flags: str) -> "GoClient":
        """Return a client of the same cluster that generates another kind of load.

        Args:
            what: `transactions`, `passing` or `watches`: see `etcd_load/coordination.go`.
            flags: Further flags for `etcd_load`.
        """
        return GoClient(self._program, self._cluster, ["-what", what, *flags])

    def fill(self, load: Workload) -> None:
        self._run(load, "-fill", "-clients", "64")

    def measure(self, load: Workload) -> Taken:
        printed = self._run(
            load, "-clients", str(load.clients), "-seconds", str(load.seconds),
            "-gets", str(load.gets), *self._flags,
        )  # fmt: skip
        return Taken.of(Measurements.from_json(printed))

    def with_cpu(self, load: Workload) -> dict[str, Any]:
        return with_cpu(self._cluster.pids, lambda: self.measure(load))

    def _run(self, load: Workload, *flags: str) -> str:
        leader = f"{HOST}:{self._cluster.grpc_port(self._cluster.leader())}"
        sizes = ("-keys", str(load.keys), "-size", str(load.value_bytes))
        return run([str(self._program), "-endpoints", leader, *sizes, *flags])


def missing() -> bool:
    return not (shutil.which(ETCD_PROGRAM) and shutil.which("go"))


def versions() -> dict[str, str]:
    """Return etcd's version for a result file, or nothing if etcd cannot be measured."""
    return {} if missing() else {NAME: Etcd.version()}


@contextlib.contextmanager
def started() -> Iterator[GoClient]:
    """Compile the client, and start three nodes."""
    with tempfile.TemporaryDirectory(prefix="etcd-load-") as directory:
        program = Path(directory) / "etcd_load"
        go = {**os.environ, "GO111MODULE": "off", "GOPATH": "/usr/share/gocode"}
        subprocess.run(["go", "build", "-o", program, "."], cwd=SOURCE, env=go, check=True)
        with Etcd.started(Build.of(Path(sys.prefix))) as cluster:
            yield GoClient(program, cluster)
