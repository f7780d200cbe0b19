"""Tests for self-healing on real nodes after permanent node loss and full disks."""

import asyncio
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from shardkv import aio
from shardkv.datadir.disk_space import BALLAST_FILE
from shardkv.errors import DiskFull
from tests.support.load import Load
from tests.support.processes import (
    Cluster,
    Seen,
    StatusPoller,
    leader_in,
    run,
    running,
    wait_for,
)
from tests.support.small_disk import small_disk
from tests.support.timeouts import Stopwatch

pytestmark = pytest.mark.long

GRACE = 5
SETTINGS = {"SHARDKV_HEAL_GRACE_SECONDS": str(GRACE)}
MIB = 1024 * 1024


def health(cluster: Cluster) -> Mapping[str, Any]:
    """Return the output of `ctl plan --json`, or {} while the controller has no leader."""
    ended = cluster.cli("ctl", "plan", "--json")
    return json.loads(ended.out) if ended.status == 0 else {}


async def fetch_health(cluster: Cluster) -> Mapping[str, Any]:
    return await asyncio.to_thread(health, cluster)


def all_registered(seen: Seen) -> bool:
    """Return whether every node knows of all others."""
    return all(status is not None and len(status.known) == len(seen) for status in seen.values())


def without(seen: Seen, gone: str, commits: dict[int, int]) -> bool:
    """Return whether every group has three voters at `commits` or later, none on this node.

    Groups missing from `commits` are added to it with their current commit index.
    """
    survivors = {name: status for name, status in seen.items() if name != gone}
    if any(status is None for status in survivors.values()):
        return False
    for gid in (0, 1, 2):
        leader = leader_in(survivors, gid)
        if not leader:
            return False
        status = survivors[leader]
        assert status is not None
        group = status.replica(gid)
        assert group is not None
        nodes = [member.node for member in group.voters]
        if len(nodes) != 3 or gone in nodes or group.outgoing or group.learners:
            return False
        commit = commits.setdefault(gid, group.commit)
        held = [survivors[node].replica(gid) for node in nodes]  # type: ignore[union-attr]
        if any(replica is None or replica.applied < commit for replica in held):
            return False
    return True


@pytest.mark.parametrize("victim", ["the controller's leader", "another"])
def test_permanently_lost_node_is_replaced_automatically(tmp_path: Path, victim: str) -> None:
    """Four nodes host three groups of three under load, and one node never returns."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await load.wait_for_operations(100)
            await poller.until(all_registered, "every node known to every other")
            leader = await poller.leader(0)
            gone = leader if victim == "the controller's leader" else pick(cluster, leader)
            cluster.kill(gone)
            died = time.monotonic()
            commits: dict[int, int] = {}
            await poller.until(lambda seen: without(seen, gone, commits), "replicas made anew", 30)
            took = time.monotonic() - died
            print(f"replicas of {gone} made anew {took:.1f} s after it was killed, grace {GRACE} s")
            assert took > GRACE - 1, "the replacement must wait for the grace period"
            await load.wait_for_operations(100)
            await load.finish()
            report = await fetch_health(cluster)
            assert report["nodes"][gone]["health"] == "dead"
            assert any(f"replica on {gone} with" in line for line in report["done"])
        status = await asyncio.to_thread(cluster.cli, "status")
        line = next(line for line in status.out.decode().splitlines() if line.startswith(gone))
        assert ("DEAD" in line or "SUSPECT" in line) and "s ago" in line and status.status == 1

    with running(tmp_path, nodes=4, groups=2, settings=SETTINGS) as cluster:
        cluster.disable_rebalancing()
        run(scenario(cluster))


def pick(cluster: Cluster, leader: str) -> str:
    return max(cluster.nodes.keys() - {leader})


def test_disabled_healing_only_reports_problems(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster, poller: StatusPoller) -> None:
        gone = pick(cluster, await poller.leader(0))
        cluster.kill(gone)
        await poller.until(lambda seen: bool(leader_in(seen, 1)), "led")
        deadline = time.monotonic() + 20
        while (await fetch_health(cluster)).get("nodes", {}).get(gone, {}).get("health") != "dead":
            assert time.monotonic() < deadline
        await asyncio.sleep(2.0)  # long enough for an unwanted action to happen
        report = await fetch_health(cluster)
        assert report["done"] == [] and report["step"] is None
        assert any("heal: false" in line for line in report["why"])

    async def main(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller:
            await scenario(cluster, poller)

    settings = {"SHARDKV_HEAL_GRACE_SECONDS": "2", "SHARDKV_HEAL": "false"}
    with running(tmp_path, nodes=4, groups=1, settings=settings) as cluster:
        run(main(cluster))


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk of one's own takes root")
def test_full_disk_rejects_writes_until_space_is_freed(tmp_path: Path) -> None:
    """All three nodes share a 2 GiB disk. One then dies, and restarts by freeing its ballast."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as clerk:
            await clerk.put("key", "before")
            disk.fill(percent_left=4.0)
            deadline = time.monotonic() + 10
            while True:
                assert time.monotonic() < deadline
                watch = Stopwatch()
                try:
                    await clerk.put("another", "x")
                except DiskFull as error:
                    assert "free_percent_min" in str(error)
                    break
            assert watch.seconds() < 6
            ended = await asyncio.to_thread(cluster.cli, "put", "key", "after")
            assert ended.status == 1, ended.err
            assert "free_percent_min" in ended.err and "nothing was written" in ended.err
            assert await clerk.get("key") == b"before", "reads must continue"
            await clerk.delete("another")
            status = await asyncio.to_thread(cluster.cli, "status")
            assert "disk full" in status.out.decode()
            assert status.status == 1 and "free_percent_min" in status.err
            await poller.wait_caught_up()

            disk.fill(percent_left=1.0)
            cluster.kill("n1")
            ballast = cluster.nodes["n1"].data / BALLAST_FILE
            assert ballast.stat().st_size == 64 * MIB
            await asyncio.to_thread(cluster.restart, "n1")
            await poller.wait_caught_up()
            assert not ballast.exists(), "the ballast must be freed to open the databases"

            disk.empty()
            await asyncio.sleep(2.0)  # two intervals of the disk space check
            await clerk.put("key", "lifted by itself")

    with (
        small_disk(tmp_path, 2048 * MIB) as disk,
        running(
            tmp_path,
            data=disk.path / "data",
            settings={"SHARDKV_BALLAST_BYTES": str(64 * MIB), "SHARDKV_FREE_PERCENT_MIN": "5"},
        ) as cluster,
    ):
        for node in cluster.nodes.values():
            wait_for((node.data / BALLAST_FILE).exists, f"the ballast of {node.name}")
        run(scenario(cluster))


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk of one's own takes root")
def test_a_node_with_a_full_disk_leads_nothing(tmp_path: Path) -> None:
    """Only this node sees the shared disk as full, because its watermark exceeds the free space."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await load.wait_for_operations(50)
            full = await poller.leader(1)
            await asyncio.to_thread(cluster.kill, full)
            cluster.exit_report(full)
            node = cluster.nodes[full]
            disk.fill(percent_left=30.0)
            node.process = cluster.start_node(node.data, "--free-percent-min", "50")
            node.pid = node.process.pid
            await poller.wait_caught_up()
            report = await fetch_health(cluster)
            deadline = time.monotonic() + 30
            while report.get("nodes", {}).get(full, {}).get("roomy", True):
                assert time.monotonic() < deadline, report
                report = await fetch_health(cluster)
            await poller.until(
                lambda seen: all(leader_in(seen, gid) not in ("", full) for gid in (0, 1)),
                "led from elsewhere",
                30,
            )
            await load.wait_for_operations(100)
            await load.finish()

    with (
        small_disk(tmp_path, 2048 * MIB) as disk,
        running(tmp_path, data=disk.path / "data") as cluster,
    ):
        run(scenario(cluster))


@contextmanager
def slow_disk(pid: int, seconds: float) -> Iterator[None]:
    """Delay every sync of a process. Skip the test if tracing is not permitted."""
    program = shutil.which("strace")
    if program is None:
        pytest.skip("strace is not here")
    inject = f"inject=fdatasync:delay_enter={int(seconds * 1_000_000)}"
    words = [program, "-f", "-qq", "-o", os.devnull, "-e", "trace=fdatasync", "-e", inject]
    tracer = subprocess.Popen([*words, "-p", str(pid)], stderr=subprocess.PIPE)
    try:
        time.sleep(0.3)
        if tracer.poll() is not None:
            assert tracer.stderr is not None
            pytest.skip(f"strace may not trace: {tracer.stderr.read().decode()}")
        yield
    finally:
        tracer.terminate()
        tracer.communicate()


def test_node_with_slow_disk_transfers_leadership(tmp_path: Path) -> None:
    """Each of the leader's syncs takes 3 s, three times the longest election timeout of 1 s."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await load.wait_for_operations(100)
            slow = await poller.leader(1)
            with slow_disk(cluster.nodes[slow].pid, 3.0):
                began = time.monotonic()
                await poller.until(
                    lambda seen: leader_in(seen, 1) not in ("", slow), "led from elsewhere"
                )
                print(f"group 1 is led from elsewhere after {time.monotonic() - began:.1f} s")
                await load.wait_for_operations(200)
                assert await poller.leader(1) != slow, "leadership must not return to the slow node"
                report = await fetch_health(cluster)
                assert (
                    not report
                    or not report["nodes"][slow]["quick"]
                    or report["nodes"][slow]["health"] != "alive"
                )
            await load.finish()
            await poller.wait_caught_up(60)

    with running(tmp_path) as cluster:
        run(scenario(cluster))
