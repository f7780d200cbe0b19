"""Tests that blocking clients' locks stay exclusive and ordered under faults and upgrades."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

import shardkv
from tests.support import certs, lock_worker
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.lock_worker import NAMES, PREFIX, Hold
from tests.support.processes import ROOT, Cluster, environment, running, wait_for
from tests.support.proxied_cluster import run_with_partitions

pytestmark = pytest.mark.long

HOLDS = 30
"""Locks that every running worker must hold during each fault, and again after it."""
SHORT = ("kill_nodes", "move", "pause_nodes", "pause_worker")


class Workers:
    def __init__(self, stack: ExitStack, directory: Path, env: dict[str, str]) -> None:
        self._stack, self._directory, self._env = stack, directory, env
        self.running: dict[Path, subprocess.Popen[bytes]] = {}
        self._outputs: list[Path] = []
        for _ in range(3):
            self.start()

    def start(self) -> None:
        path = self._directory / f"worker{len(self._outputs)}"
        self._outputs.append(path)
        with path.open("wb") as output:
            command = [sys.executable, "-m", lock_worker.__name__, path.name]
            worker = subprocess.Popen(command, stdout=output, cwd=ROOT, env=self._env)
        self.running[path] = self._stack.enter_context(worker)
        self._stack.callback(worker.kill)

    def progress(self) -> None:
        targets = {path: path.read_bytes().count(b"\n") + HOLDS for path in self.running}

        def is_done() -> bool:
            assert all(worker.poll() is None for worker in self.running.values())
            return all(path.read_bytes().count(b"\n") >= targets[path] for path in targets)

        wait_for(is_done, "more locks", 60, pause=0.05)

    def finish(self) -> list[Hold]:
        for worker in self.running.values():
            worker.terminate()
            assert worker.wait(60) == 0
        lines = [line for path in self._outputs for line in path.read_text().split("\n")[:-1]]
        return [Hold(*json.loads(line)) for line in lines]


class Faults:
    """Each method injects a fault and repairs it. A fault of each node in turn hits all leaders."""

    def __init__(self, cluster: Cluster, workers: Workers, env: dict[str, str]) -> None:
        self._cluster, self._workers, self._env = cluster, workers, env

    def kill_nodes(self) -> None:
        for name in self._cluster.nodes:
            self._cluster.kill(name)
            self._workers.progress()
            self._cluster.restart(name)

    def pause_nodes(self) -> None:
        for name in self._cluster.nodes:
            self._cluster.pause(name)
            self._workers.progress()
            self._cluster.resume(name)

    def move(self) -> None:
        for words in (("leave", "2"), ("join", "2=n1,n2,n3")):
            as_ops(self._cluster, "ctl", *words, "--timeout", "60", **self._env)

    def pause_worker(self) -> None:
        """The other workers can continue only when its claim, if any, has expired."""
        path, worker = self._workers.running.popitem()
        worker.send_signal(signal.SIGSTOP)
        self._workers.progress()
        worker.send_signal(signal.SIGCONT)
        self._workers.running[path] = worker

    def kill_worker(self) -> None:
        self._workers.running.popitem()[1].kill()
        self._workers.start()


def check(holds: list[Hold]) -> None:
    for name in NAMES:
        by_token = sorted((one for one in holds if one.name == name), key=lambda one: one.token)
        assert len({one.token for one in by_token}) == len(by_token)
        for earlier, later in pairwise(by_token):
            assert not earlier.was_sure or earlier.ended < later.began, (earlier, later)
        counts = [one.counted for one in by_token if one.counted is not None]
        assert counts == sorted(set(counts)), f"an increment under {name} was lost"
    unsure = sum(not one.was_sure for one in holds)
    print(f"{len(holds)} holds, {unsure} no longer sure")
    assert unsure < 0.1 * len(holds)


def use(kv: shardkv.Store, name: str) -> None:
    with kv.lock(name, wait=30):
        pass


def run_with_faults(directory: Path, faults: Sequence[str]) -> None:
    authority = certs.Authority(directory / "ca")
    settings = certs.variables(authority.sign("node", ("IP:127.0.0.1",)))
    settings["SHARDKV_HEAL"] = "false"
    tls = authority.sign("client", ("app",))
    env = certs.variables(tls)
    with running(directory / "c", groups=2, settings=settings) as cluster, ExitStack() as stack:
        protect(cluster, **env)
        token = add_user(cluster, "app", "--write", PREFIX, **env)
        login = {"SHARDKV_TOKEN_FILE": str(token), "SHARDKV_ENDPOINTS": ",".join(cluster.endpoints)}
        workers = Workers(stack, directory, environment(**env, **login))
        workers.progress()
        for fault in faults:
            getattr(Faults(cluster, workers, env), fault)()
            workers.progress()
        check(workers.finish())

        with shardkv.connect(cluster.endpoints, tls=tls, token=token) as kv:
            use(kv, NAMES[0])
            with pytest.raises(shardkv.PermissionDenied):
                use(kv, f"outside{{{NAMES[0]}}}")  # The same shard, whose session is open.


@pytest.mark.timeout(300)
def test_locks_are_exclusive_through_one_fault_of_each_kind(tmp_path: Path) -> None:
    run_with_faults(tmp_path, SHORT)


@pytest.mark.timeout(600)
def test_locks_are_exclusive_through_repeated_faults(tmp_path: Path) -> None:
    run_with_faults(tmp_path, (*SHORT, "kill_worker") * 2)


def check_through(cluster: Cluster, steps: Iterator[None]) -> None:
    """Have the workers take locks before and after each step, and check their history."""
    env = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints))
    with ExitStack() as stack:
        workers = Workers(stack, cluster.directory.parent, env)
        workers.progress()
        for _ in steps:
            workers.progress()
        check(workers.finish())


@pytest.mark.timeout(300)
def test_locks_are_exclusive_during_partitions(tmp_path: Path) -> None:
    run_with_partitions(tmp_path / "cluster", check_through)
