"""Run command lines in this process, against a simulated node and in virtual time."""

import asyncio
import json
import shlex
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from types import SimpleNamespace

import pytest

from labrpc.sim.loop import VirtualLoop
from raft.disk.memory import MemoryDisk
from shardkv.cli import backup, backup_history, connection, request
from shardkv.cli.main import run
from shardkv.cluster.backup.completion import serve_completions
from shardkv.protocol.admin import Empty, rpc_handler
from shardkv.protocol.backup import SETTINGS, NodeSettings
from simulator.node import CLUSTER
from tests.support.backup_runs import Scene, quiet_cluster
from tests.support.following import EPOCH
from tests.support.partial_results import check_status


class _Loop(VirtualLoop):
    """A loop with the threads and signals that commands need. Both are simulated."""

    def __init__(self) -> None:
        super().__init__()
        self.signal_handlers: dict[int, Callable[[], object]] = {}

    def add_signal_handler(self, number, handler) -> None:
        self.signal_handlers[number] = handler

    def run_in_executor(self, executor, function, *arguments):
        async def call():
            return function(*arguments)

        return self.create_task(call())


class SimulatedCli:
    """A cluster that runs only during `run` and `wait`."""

    def __init__(self, loop: _Loop, scene: Scene, capsys: pytest.CaptureFixture[str]) -> None:
        self.loop, self.scene, self.kv, self._capsys = loop, scene, scene.kv, capsys
        self.wait = loop.run_until_complete
        self.clock_error = 0

    def now(self) -> float:
        return EPOCH + self.clock_error + self.loop.time()

    def run(self, line: str, status: int = 0):
        """Run a command, check its exit status, and return its `out` and `err`."""
        return self.run_words(shlex.split(line), status)

    def run_words(self, words: list[str], status: int = 0):
        """Like `run`, without `shlex`, whose time is quadratic in the length of a word."""
        found, output = run(words), self._capsys.readouterr()
        assert found == status and "bug in shardkv" not in output.err, (words, found, output)
        check_status(words, found, *output)
        return output

    def json(self, line: str, status: int = 0):
        return json.loads(self.run(f"{line} --json", status).out.splitlines()[0])


@contextmanager
def simulated_cli(capsys: pytest.CaptureFixture[str]) -> Iterator[SimulatedCli]:
    """Start a node with `heal: false`, and route the backup and key commands to it."""

    @asynccontextmanager
    async def connect_cluster(given: request.Request, _name: str):
        yield connection.ClusterConnection(
            scene.transport, ("n1",), CLUSTER, scene.controller, given, loop.time() + given.timeout
        )

    @asynccontextmanager
    async def store(*_, **__):
        yield scene.kv

    @asynccontextmanager
    async def scratch_database(*_):
        yield MemoryDisk()  # LevelDB needs real threads.

    async def settings(_: Empty) -> NodeSettings:
        return NodeSettings((("heal", ("false",)),))

    with closing(_Loop()) as loop, pytest.MonkeyPatch.context() as patch:
        cluster = quiet_cluster("commands", nodes=1, groups=2)
        scene = loop.run_until_complete(cluster.__aenter__())
        cli, node = SimulatedCli(loop, scene, capsys), scene.cluster.nodes["n1"]
        serve_completions(node.transport, node.assembly.client, cli.now)
        node.transport.serve(SETTINGS, rpc_handler(Empty, settings))
        patch.setattr(
            request, "_run_in_new_loop", lambda work: cli.wait(asyncio.wait_for(work, 60))
        )
        patch.setattr(request.Request, "store", store)
        patch.setattr(backup, "NICENESS", 0)
        patch.setattr(backup_history, "_scratch_database", scratch_database)
        for module in (backup, backup_history):
            patch.setattr(module, "time", SimpleNamespace(time=cli.now))
            patch.setattr(module, "connect_cluster", connect_cluster)
        rng = scene.cluster.chance.rng("commands")
        patch.setattr(backup_history, "SystemRandom", lambda: rng)
        try:
            yield cli
        finally:
            loop.run_main(cluster.__aexit__(None, None, None))
        loop.raise_failure()
