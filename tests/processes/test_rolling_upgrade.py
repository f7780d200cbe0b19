"""Tests both upgrade procedures with the real code of earlier releases.

A rolling upgrade starts from the previous release. From an older one, all nodes stop first.
"""

import json
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

import pytest

import shardkv
from labrpc.grpc.transport import GrpcTransport
from shardctrler.client import ControllerClient
from shardctrler.settings import cluster_level
from shardkv.common import limits
from shardkv.protocol.command_codec import NEWEST_FORMAT
from tests.support.following import History
from tests.support.processes import PROGRAM, ROOT, Cluster, environment, run, running, wait_for
from tests.support.redis_gateways import gateway, program
from tests.support.redis_mirror import READ_ALL, Command, compare, connected, read_all
from tests.support.redis_wire import real_server
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.long
PREVIOUS = "0.10.0"
KEYS = [f"bulk/{number:05}" for number in range(2 * limits.TRANSACTION_OPERATIONS_MAX)]
READ_EVERYTHING = [("MGET", *KEYS), *[read for kind in READ_ALL for read in read_all(kind, kind)]]


def grow(kind: str, numbers: range) -> list[Command]:
    """Return commands that add about 200 bytes for each number to the key `kind`."""
    items = [(number, f"{number:07}" * 28) for number in numbers]
    return {
        "hash": [("HSET", kind, number, item) for number, item in items],
        "set": [("SADD", kind, item) for _, item in items],
        "zset": [("ZADD", kind, number % 97, item) for number, item in items],
        "list": [("RPUSH", kind, item) for _, item in items],
        "stream": [("XADD", kind, f"{number + 1}-1", "f", item) for number, item in items],
    }[kind]


def large_transaction(value: str) -> list[Command]:
    """Return a command that exceeds both limits of an ordinary transaction."""
    return [("MSET", *[word for key in KEYS for word in (key, value * 1_000)])]


def fill(ours, real) -> None:
    """Store a large transaction and segmented collections, also in the real Redis server."""
    compare(ours, real, large_transaction("a"))
    for kind in READ_ALL:
        compare(ours, real, grow(kind, range(600)))
    compare(ours, real, [("XGROUP", "CREATE", "stream", "g", 0)])


@contextmanager
def old_cluster(tmp_path: Path, old: Sequence[str]) -> Iterator[Cluster]:
    """Yield a cluster of a release, whose nodes restart with the current version."""
    with running(tmp_path / "cluster", groups=2, settings={"PYTHONPATH": old[-1]}) as cluster:
        del cluster.settings["PYTHONPATH"]
        yield cluster


@contextmanager
def model_server(tmp_path: Path):
    (tmp_path / "real").mkdir()
    with real_server(tmp_path / "real") as port, connected(f"redis://127.0.0.1:{port}") as real:
        yield real


def command(cluster: Cluster, *words: str, version: Sequence[str] = PROGRAM) -> str:
    """Return the output of a command that must succeed."""
    if version == PROGRAM:
        ended = cluster.cli(*words)
        status, out, err = ended.status, ended.out.decode(), ended.err
    else:
        env = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints))
        done = subprocess.run(
            [*version, *words], env=env, capture_output=True, text=True, timeout=60, check=False
        )
        status, out, err = done.returncode, done.stdout, done.stderr
    which = "new" if version == PROGRAM else "old"
    assert status == 0, f"the {which} `shardkv {' '.join(words)}` exited with {status}:\n{out}{err}"
    return out


def replication_factors(cluster: Cluster) -> dict[str, int]:
    groups = json.loads(command(cluster, "ctl", "copies", "--json"))["groups"]
    return {gid: group["wished"] for gid, group in groups.items()}


def feature_level(cluster: Cluster) -> int:
    async def read() -> int:
        transport = GrpcTransport(cluster.cluster, "test")
        try:
            view = await ControllerClient(transport, cluster.endpoints, Random(0)).newest()
        finally:
            await transport.close()
        return cluster_level(view.directory)

    return run(read())


def metric(address: str, name: str) -> float:
    """Return the lowest sample of a node's metric, or 0 if it has none."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=20) as response:
        samples = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", response.read().decode(), re.MULTILINE)
    return min(map(float, samples), default=0)


class RollingUpgrade:
    """The load and the checks of a rolling upgrade, with what the operator has done so far."""

    def __init__(self, cluster: Cluster, old: Sequence[str], directory: Path, stack: ExitStack):
        self.cluster, self.old, self.directory = cluster, old, directory
        self.upgraded: list[str] = []
        self.cordoned: list[str] = []
        self.factors = {"0": 3, "1": 3, "2": 3}
        self.history = History(directory / "history")
        nodes = json.loads(command(cluster, "status", "--json"))["nodes"]
        self.http = {node["node"]: node["http"] for node in nodes}
        words = [sys.executable, "-P", str(ROOT / "tests/support/upgrade_load.py"), str(directory)]
        words += [",".join(cluster.endpoints), *[f"{n}={at}" for n, at in self.http.items()]]
        log = directory / "load.log"
        self._load = stack.enter_context(program(*words, log=log, PYTHONPATH=old[-1]))

    @contextmanager
    def stage(self, what: str) -> Iterator[None]:
        """Add the stage, and the output of the load and the backups, to a failure."""
        try:
            yield
        except BaseException as error:
            error.add_note(f"while {what}; upgraded nodes: {', '.join(self.upgraded) or 'none'}")
            for path in sorted([*self.directory.glob("*.log"), *self.directory.glob("*.step")]):
                error.add_note(f"--- {path.name} ---\n{path.read_text()[-3000:]}")
            raise

    def replace(self, node: str) -> None:
        with self.stage(f"replacing {node}"):
            self.cluster.kill(node)
            self.cluster.restart(node)
            self.upgraded.append(node)
            self.cluster.wait_until_healthy()

    def lead_from(self, node: str) -> None:
        with self.stage(f"moving all leaders to {node}"):
            for gid in self.factors:
                command(self.cluster, "ctl", "transfer", gid, node)

    def set_factor_and_cordon(self, gid: str, node: str, version: Sequence[str]) -> None:
        with self.stage("changing the settings"):
            command(self.cluster, "ctl", "copies", "2", "--group", gid, version=version)
            command(self.cluster, "ctl", "cordon", node, version=version)
        self.factors[gid] = 2
        self.cordoned.append(node)

    @contextmanager
    def following(self, version: Sequence[str]) -> Iterator[None]:
        """Run a continuous backup, which must record its time and make a point after the block."""
        started = int(time.time())
        words = (*version, "backup", str(self.history.directory), "--follow", "--every", "1")
        log, endpoints = self.directory / "follow.log", ",".join(self.cluster.endpoints)
        with program(*words, log=log, SHARDKV_ENDPOINTS=endpoints) as follower:
            yield
            with self.stage("backing up continuously"):
                self.wait_for_point()
                wait_for(lambda: min(self.backup_times()) >= started, "its time", pause=0.2)
                follower.send_signal(signal.SIGTERM)
                assert follower.wait(30) == 0

    def wait_for_point(self) -> None:
        now = time.time()
        wait_for(lambda: any(one.time > now for one in self.history.points), "a point", pause=0.2)

    def backup_times(self) -> list[float]:
        name = "shardkv_last_backup_point_timestamp_seconds"
        return [metric(at, name) for at in self.http.values()]

    def check(self) -> None:
        """Check that every worker completes whole rounds, and what both command lines report."""
        with self.stage("running the load"):
            for worker, before in self._rounds().items():
                wait_for(lambda w=worker, n=before: self._rounds()[w] > n + 2, worker, 45)
        with self.stage("checking the status and the settings"):
            for version in (PROGRAM, self.old):
                status = json.loads(command(self.cluster, "status", "--json", version=version))
                found = {n["node"]: (n["version"], n["placement"]) for n in status["nodes"]}
                assert found == {
                    node: (
                        shardkv.__version__ if node in self.upgraded else PREVIOUS,
                        "cordoned" if node in self.cordoned else "active",
                    )
                    for node in self.http
                }
                command(self.cluster, "ctl", "plan", version=version)
            assert replication_factors(self.cluster) == self.factors

    def compare_replicas(self, version: Sequence[str]) -> None:
        """Check that all three replicas of every group are compared, and are identical."""
        with self.stage("comparing the replicas"):
            report = command(self.cluster, "ctl", "verify", "--json", version=version)
            groups = json.loads(report)["groups"]
            assert [sorted(group["compared"]) for group in groups] == [sorted(self.http)] * 3

    def _rounds(self) -> dict[str, int]:
        assert self._load.poll() is None, "the load has failed; see load.log below"
        paths = [self.directory / worker for worker in ("client", *self.http)]
        return {path.name: int(path.read_text()) if path.exists() else 0 for path in paths}


@pytest.mark.timeout(300)
def test_a_rolling_upgrade_under_load_keeps_all_data_and_settings(tmp_path: Path) -> None:
    old = version_of(RELEASES[PREVIOUS], tmp_path / "old")
    with old_cluster(tmp_path, old) as cluster, ExitStack() as stack:
        real = stack.enter_context(model_server(tmp_path))
        old_gateway = stack.enter_context(connected(stack.enter_context(gateway(cluster, old))))
        fill(old_gateway, real)
        upgrade = RollingUpgrade(cluster, old, tmp_path, stack)

        def check() -> None:
            upgrade.check()
            step = len(upgrade.upgraded)
            with upgrade.stage("using the old Redis gateway"):
                compare(old_gateway, real, large_transaction(str(step)))
                for kind in READ_ALL:
                    compare(old_gateway, real, grow(kind, range(600 * step, 600 * step + 50)))
                compare(old_gateway, real, READ_EVERYTHING)

        with upgrade.following(old):
            upgrade.set_factor_and_cordon("2", "n3", old)
            with upgrade.stage("starting the old continuous backup"):
                upgrade.wait_for_point()
            upgrade.replace("n1")
            upgrade.lead_from("n2")  # The new node's client talks to old leaders.
            check()
            upgrade.compare_replicas(old)
        with upgrade.following(PROGRAM):
            upgrade.replace("n2")
            upgrade.lead_from("n1")  # The old node follows new leaders.
            upgrade.set_factor_and_cordon("1", "n2", PROGRAM)
            check()
            upgrade.compare_replicas(old)

        recorded, stopped_at = min(upgrade.backup_times()), time.time()
        upgrade.replace("n3")
        with upgrade.stage("using the new feature level"):
            command(cluster, "ctl", "wait")
            wait_for(lambda: feature_level(cluster) == NEWEST_FORMAT, "the level", pause=0.2)
        check()
        with upgrade.stage("checking the time of the last backup"):
            assert all(recorded <= one <= stopped_at for one in upgrade.backup_times())
        with upgrade.following(PROGRAM):
            upgrade.compare_replicas(PROGRAM)
        with upgrade.stage("checking that the history has no gap"):
            assert len(upgrade.history.series) == 1
            command(cluster, "backup", "verify", str(upgrade.history.directory))


@pytest.mark.parametrize("release", ["0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0"])
def test_an_older_release_upgrades_after_all_nodes_stop(release: str, tmp_path: Path) -> None:
    old = version_of(RELEASES[release], tmp_path / "old")
    with old_cluster(tmp_path, old) as cluster, model_server(tmp_path) as real:
        with gateway(cluster, old) as url, connected(url) as old_gateway:
            fill(old_gateway, real)
        command(cluster, "ctl", "copies", "2", "--group", "2", version=old)
        command(cluster, "ctl", "cordon", "n3", version=old)
        assert cluster.interrupt() == 0

        cluster.start()
        wait_for(lambda: feature_level(cluster) == NEWEST_FORMAT, "the level", pause=0.2)
        nodes = json.loads(command(cluster, "status", "--json"))["nodes"]
        assert {node["version"] for node in nodes} == {shardkv.__version__}
        assert [node["placement"] for node in nodes] == ["active", "active", "cordoned"]
        assert replication_factors(cluster) == {"0": 3, "1": 3, "2": 2}
        with gateway(cluster) as url, connected(url) as new_gateway:
            compare(new_gateway, real, READ_EVERYTHING)
            compare(new_gateway, real, large_transaction("b"))
            for kind in READ_ALL:
                assert cluster.cli("list", f"{{{kind}}}/list/").out, "the collection has segments"
                compare(new_gateway, real, grow(kind, range(600, 800)))
            compare(new_gateway, real, READ_EVERYTHING)
            compare(new_gateway, real, [("DEL", *READ_ALL)])
            wait_for(
                lambda: not any(cluster.cli("list", f"{{{kind}}}/list/").out for kind in READ_ALL),
                "the removal of the segments",
            )
        command(cluster, "ctl", "verify")
