"""Runs unmodified `shardkv` command lines against a simulated cluster, in virtual time."""

import asyncio
import io
import json
from collections.abc import Awaitable, Callable
from contextlib import redirect_stderr, redirect_stdout
from itertools import count
from typing import Any, Final, NamedTuple

import pytest

from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.sim.loop import VirtualLoop
from labrpc.transport import Address
from shardkv.cli import connection, request
from shardkv.cli.main import run
from shardkv.client.credentials import Login
from simulator.node import CLUSTER
from tests.signals.cluster import Cluster

HANG_SECONDS: Final = 120.0


class Loop(VirtualLoop):
    def wait(self, work: Awaitable[Any]) -> Any:
        """Run the cluster until `work` is done, and return its result."""
        task = self.create_task(asyncio.wait_for(work, HANG_SECONDS))
        self._run(task)
        return task.result()

    def call(self, function: Callable[[], Any]) -> Any:
        """Call a function that needs a running loop."""

        async def work() -> Any:
            return function()

        return self.wait(work())

    def sleep(self, seconds: float) -> None:
        self.wait(asyncio.sleep(seconds))

    def cancel_all(self) -> None:
        self._cancel_remaining()

    async def getaddrinfo(self, *_: object, **__: object) -> list[Any]:
        """Resolve every name, so that the Helm hook assumes that a silent pod exists."""
        return []


class Outcome(NamedTuple):
    status: int
    error: str
    began: float


class Terminal:
    def __init__(self, loop: Loop, cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
        self._loop, self._cluster = loop, cluster
        numbers, rng = count(), cluster.chance.rng("terminal")

        async def discover(*_: object) -> ClusterInfo:
            return ClusterInfo(CLUSTER)

        def transport(*_: object, **__: object) -> object:
            return cluster.network.transport(Address(f"operator{next(numbers)}"))

        patch.setattr(request, "_run_in_new_loop", loop.wait)
        patch.setattr(request, "find_cluster_file", lambda: None)
        patch.setattr(
            request.Request, "login", lambda _: Login(allow_cleartext=True)
        )  # no credentials
        patch.setattr(request.Request, "tls", lambda _: None)
        patch.setattr(connection, "discover_at", discover)
        patch.setattr(connection, "GrpcTransport", transport)
        patch.setattr(connection, "SystemRandom", lambda: rng)

    def run(self, line: str) -> Outcome:
        trace, began, errors = self._cluster.observer.trace, self._loop.time(), io.StringIO()
        trace(f"$ shardkv {line}")
        endpoints = ",".join(self._cluster.controllers)
        with redirect_stdout(io.StringIO()), redirect_stderr(errors):
            status = run([*line.split(), "--json", "--endpoints", endpoints])
        self._loop.raise_failure()
        failure = json.loads(errors.getvalue().splitlines()[-1]) if status else {}
        error = failure.get("error", "")
        trace(f"exit status {status} {error}")
        assert status in (0, 1, 3) and failure.get("code") != "TimeoutError", (line, failure)
        assert "bug in shardkv" not in failure.get("hint", ""), (line, failure)
        return Outcome(status, error, began)
