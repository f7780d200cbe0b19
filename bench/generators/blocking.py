"""Load from Python processes that make blocking calls: see `blocking_worker.py`."""

import contextlib
import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from bench.builds import BenchmarkError
from bench.generators.base import Generator, Taken
from bench.stores import HOST, KEYS, PREFIX, VALUE_BYTES, Cluster
from shardkv.cli.bench import Measurements

WORKER: Final = Path(__file__).with_name("blocking_worker.py")
START_DELAY_SECONDS: Final = 0.05
"""Time for every worker to receive a command, so that all start together."""
PACED_WARM_UP_SECONDS: Final = 3
"""A fixed arrival rate is too low to open every session, so a closed loop does that first."""


class Worker:
    """A running `blocking_worker.py`."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process

    @classmethod
    @contextlib.contextmanager
    def started(
        cls, store: Cluster, node: int, *, threads: int = 1, etcd_timeout: float | None = None
    ) -> Iterator["Worker"]:
        """Start a worker that connects to a node. Its first reply says that it is ready."""
        python, settings = store.blocking_client(node)
        settings |= {
            "store": store.name, "host": HOST, "ca": store.tls.ca if store.tls else None,
            "prefix": PREFIX, "keys": KEYS, "value_bytes": VALUE_BYTES, "threads": threads,
            "etcd_timeout": etcd_timeout,
        }  # fmt: skip
        pipe = subprocess.PIPE
        with subprocess.Popen([python, "-P", WORKER], stdin=pipe, stdout=pipe, text=True) as child:
            try:
                worker = cls(child)
                worker.send(**settings)
                yield worker
            finally:
                child.kill()

    def send(self, **fields: Any) -> None:
        print(json.dumps(fields), file=self._process.stdin, flush=True)

    def receive(self) -> str:
        assert self._process.stdout is not None
        line: str = self._process.stdout.readline()
        if not line:
            raise BenchmarkError("a client process exited; its error is printed above")
        return line


@contextlib.contextmanager
def blocking(
    store: Cluster, *, processes: int = 1, threads: int = 1, per_second: int | None = None
) -> Iterator[Generator]:
    """Run processes that have one client each, shared by their threads.

    Args:
        per_second: The arrival rate of an open loop, in which the processes take turns at even
            intervals, on one thread each. By default, the loop is closed.
    """
    leader = store.leader()
    with contextlib.ExitStack() as stack:
        workers = [
            stack.enter_context(Worker.started(store, leader, threads=threads))
            for _ in range(processes)
        ]
        for worker in workers:
            worker.receive()

        def generate(operation: str, seconds: int, rate: int | None = per_second) -> Taken:
            start = time.time() + START_DELAY_SECONDS
            for turn, worker in enumerate(workers):
                schedule = {"start": start}
                if rate:
                    schedule = {"start": start + turn / rate, "interval": processes / rate}
                worker.send(operation=operation, seconds=seconds, **schedule)
            replies = [worker.receive() for worker in workers]
            return Taken.of(
                Measurements.combine([Measurements.from_json(reply) for reply in replies])
            )

        if per_second:
            generate("put", PACED_WARM_UP_SECONDS, rate=None)
        yield generate
