"""Start one system with its loader and its light client."""

import argparse
import contextlib
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final
from unittest.mock import patch

from bench.builds import ROOT, BenchmarkError, Build
from bench.cluster import cluster
from bench.large_data.nodes import Nodes
from bench.stores import Etcd, make_certificates
from bench.worker_process import Worker

COMMAND_SECONDS: Final = 60.0


class LargeEtcd(Etcd):
    quota_bytes: ClassVar = 64 * 1024**3


class Client(Worker):
    """The handle of a `worker.py` process."""

    def run(self, method: str, *arguments: object, seconds: float = COMMAND_SECONDS) -> Any:
        answer = self.call(method, seconds, *arguments)
        if "error" in answer:
            raise BenchmarkError(answer["error"])
        return answer["result"]


@dataclass(frozen=True, slots=True)
class Deployment:
    loader: Client
    light: Client
    """The loader's process if the store is embedded, because no other process can open it."""
    pids: Callable[[], Mapping[str, int]]
    """Returns the process IDs of the nodes that should be running."""
    events: Callable[[], Counter[str]] = Counter
    directories: Callable[[], Sequence[Path]] = list
    nodes: Nodes | None = None
    etcd: Etcd | None = None


@contextlib.contextmanager
def deployed(
    system: str, value_bytes: int, build: Build, options: argparse.Namespace
) -> Iterator[Deployment]:
    keys = -(-options.megabytes * 10**6 // value_bytes)
    load = {"keys": keys, "value_bytes": value_bytes, "method": options.method}
    with contextlib.ExitStack() as stack:

        def connect(**address: object) -> Client:
            client = Client("bench.large_data.worker", load | address, options.checkout or ROOT)
            stack.callback(client.close)
            client.run("warm_up")
            return client

        if system == "etcd":
            etcd = stack.enter_context(LargeEtcd.started(build))
            port = etcd.grpc_port(etcd.leader())
            loader, light = connect(etcd_port=port), connect(etcd_port=port)
            yield Deployment(
                loader, light, etcd.pids, lambda: Counter(elections=etcd.terms()), etcd=etcd
            )
        elif system == "embedded":
            path = stack.enter_context(tempfile.TemporaryDirectory(prefix="shardkv-bench-"))
            owner = connect(directory=path)
            yield Deployment(
                owner, owner, lambda: {"store": owner.pid}, directories=lambda: [Path(path)]
            )
        else:
            if options.tls:
                stack.enter_context(_tls_environment())
            running = stack.enter_context(cluster(program=build.program))
            nodes, endpoints = Nodes(running), running.endpoints
            if options.logs:
                stack.callback(_copy_logs, nodes, options.logs / str(value_bytes))
            loader, light = connect(endpoints=endpoints), connect(endpoints=endpoints)
            yield Deployment(loader, light, nodes.pids, nodes.events, nodes.directories, nodes)


@contextlib.contextmanager
def _tls_environment() -> Iterator[None]:
    """Make every node, client and command that this process starts use TLS."""
    with tempfile.TemporaryDirectory(prefix="bench-tls-") as directory:
        files = make_certificates(Path(directory))
        variables = {
            "SHARDKV_TLS_CA": files.ca, "SHARDKV_TLS_CERT": files.certificate,
            "SHARDKV_TLS_KEY": files.key, "SHARDKV_TLS_CLIENT_AUTH": "false",
        }  # fmt: skip
        with patch.dict(os.environ, variables):
            yield


def _copy_logs(nodes: Nodes, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for log in nodes.logs():
        shutil.copy(log, directory / f"{log.parent.name}-{log.name}")
