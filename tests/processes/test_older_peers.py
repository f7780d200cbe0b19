"""Tests which real releases a node accepts as clients and as peers."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_operations import bootstrapped_by
from tests.support.processes import ROOT, Cluster, environment, running, wait_for
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.long

OPERATIONS = """
import asyncio, sys
sys.path.insert(0, sys.argv[1])
import shardkv
from shardkv import KEEP, Add, Put, aio

async def main(name, *endpoints):
    async with aio.connect(endpoints, timeout=30) as kv:
        await kv.put(name, "a", ttl=600)
        await kv.put(name, "b", ttl=KEEP)
        assert (await kv.get_with_ttl(name)).remaining > 0
        await kv.txn([], [Put(f"{name}/{n}", "v") for n in range(600)])
        assert await kv.delete_prefix(f"{name}/") == 600

        # These reads and listings meet the locks of transactions that span both groups.
        keys = [f"{name}:{n}" for n in range(8)]
        async def add():
            for _ in range(10):
                await kv.txn([], [Add(key) for key in keys])
        adding = asyncio.gather(add(), add())
        while not adding.done():
            await asyncio.gather(kv.get_many(keys), kv.count(f"{name}:"))
        await adding
        assert {*(await kv.get_many(keys)).values()} == {b"20"}

        users = kv.view("user/")
        await users.create_index("email", unique=True)
        await users.put(name, {"email": name})
        try:
            await users.put(f"{name} again", {"email": name})
        except shardkv.UniqueViolation:
            print("done")

asyncio.run(main(*sys.argv[2:]))
"""


def run_program(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    env = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints))
    return subprocess.run(words, env=env, capture_output=True, text=True, timeout=60, check=False)


def test_clients_and_leaders_of_0_9_and_of_this_release_work_together(tmp_path: Path) -> None:
    old = version_of(RELEASES["0.9.0"], tmp_path / "old")[-1]
    with bootstrapped_by(Path(old), tmp_path / "cluster", groups=2) as cluster:
        cluster.kill("n1")
        cluster.restart("n1")
        cluster.wait_until_healthy()
        for leader in ("n1", "n2"):
            for gid in ("1", "2"):
                assert cluster.cli("ctl", "transfer", gid, leader).status == 0
            for client, sources in (("old", old), ("new", str(ROOT))):
                words = sources, f"{client} at {leader}", *cluster.endpoints
                done = run_program(cluster, sys.executable, "-c", OPERATIONS, *words)
                assert done.stdout == "done\n", (client, leader, done.stderr)
        for name in ("n2", "n3"):  # This release's `ctl verify` needs upgraded nodes.
            cluster.kill(name)
            cluster.restart(name)
            cluster.wait_until_healthy()
        assert cluster.cli("ctl", "verify").status == 0


def test_the_healers_of_0_9_and_of_this_release_see_each_others_nodes_alive(tmp_path: Path) -> None:
    """A dead node's downtime is part of the heartbeat request, whose fields 0.9.0 does not know."""
    settings = {"PYTHONPATH": version_of(RELEASES["0.9.0"], tmp_path / "old")[-1]}
    settings |= {"SHARDKV_HEAL_SUSPECT_SECONDS": "2", "SHARDKV_HEAL_DEAD_SECONDS": "3"}

    def after_watching() -> Any:
        ended = cluster.cli("ctl", "plan", "--json")
        report = json.loads(ended.out) if ended.status == 0 else None
        is_settled = report and report["nodes"]["n4"]["health"] == "dead"
        return report if is_settled and report["watched_seconds"] > 5 else None

    with running(tmp_path / "cluster", nodes=4, groups=1, settings=settings) as cluster:
        del cluster.settings["PYTHONPATH"]
        cluster.kill("n1")
        cluster.restart("n1")
        cluster.wait_until_healthy()
        cluster.kill("n4")
        for leader in ("n2", "n1", "n3"):
            assert cluster.cli("ctl", "transfer", "0", leader).status == 0

            report = wait_for(after_watching, f"the healer of {leader}", 30, pause=1)

            health = {name: node["health"] for name, node in report["nodes"].items()}
            assert health == {"n1": "alive", "n2": "alive", "n3": "alive", "n4": "dead"}, leader


def test_a_client_up_to_0_6_is_told_to_upgrade(tmp_path: Path) -> None:
    with running(tmp_path / "cluster", nodes=1, replicas=1) as cluster:
        # 0.2.0 shows the reason only after its first call to the controller has timed out.
        for release, seconds in (("0.2.0", "12"), ("0.6.0", "2")):
            old = version_of(RELEASES[release], tmp_path / release)

            # They print only their last error, which the deadline itself may have caused.
            for _ in range(3):
                refused = run_program(cluster, *old, "put", "key", "value", "--timeout", seconds)
                if "no connection to" not in refused.stderr:
                    break

            assert refused.returncode and "upgrade the client" in refused.stderr, refused
        assert cluster.cli("get", "key").status == 1


def test_a_node_starts_only_after_all_nodes_of_0_8_have_stopped(tmp_path: Path) -> None:
    old = version_of(RELEASES["0.8.0"], tmp_path / "old")
    with bootstrapped_by(Path(old[-1]), tmp_path / "cluster") as cluster:
        assert run_program(cluster, *old, "put", "key", "value").returncode == 0
        cluster.kill("n1")

        assert cluster.restart("n1", wait=False).wait(60) == 2
        assert "stop all nodes and start the new" in (cluster.directory / "n1.err").read_text()

        for name in ("n2", "n3"):
            cluster.kill(name)
        for name in cluster.nodes:
            cluster.restart(name)
        assert cluster.cli("put", "new", "value", "--ttl", "60", "--timeout", "30").status == 0
        assert cluster.cli("get", "key").out == b"value"
