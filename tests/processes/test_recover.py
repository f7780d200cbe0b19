"""Tests for recovery from quorum loss, in which real nodes are killed and their data deleted."""

import asyncio
import json
import shutil
from functools import partial
from pathlib import Path

import pytest

import shardkv
from shardkv import aio
from shardkv.common.routing import SlotRouting
from shardkv.datadir import node_directory
from shardkv.errors import VersionMismatch
from shardkv.group.statemachine.epochs import CONFIG_SPAN
from tests.support.processes import (
    Cluster,
    ProgramResult,
    run,
    run_program,
    running,
    wait_for,
)

pytestmark = pytest.mark.long

SHARDS = 8
ROUTING = SlotRouting(SHARDS)
KEYS = {b"key %d" % number: b"value %d" % number for number in range(200)}


async def fill(cluster: Cluster) -> None:
    async with aio.connect(cluster.endpoints) as kv:
        await asyncio.gather(*(kv.put(key, value) for key, value in KEYS.items()))
    async with cluster.status_poller() as poller:
        await poller.wait_caught_up()


def lose(cluster: Cluster, *names: str) -> None:
    """Kill a node with kill -9, and delete its data."""
    for name in names:
        cluster.kill(name)
        shutil.rmtree(cluster.nodes[name].data)


def contents(directory: Path) -> list[tuple[Path, int]]:
    """Return every file except the lock file, which records its last holder."""
    files = [path for path in directory.rglob("*") if path.name != "LOCK"]
    return sorted((path.relative_to(directory), path.stat().st_size) for path in files)


def done(ended: ProgramResult) -> str:
    assert ended.status == 0, ended
    return ended.out.decode()


def succeeds(cluster: Cluster, words: tuple[str, ...]) -> bool:
    return cluster.cli(*words).status == 0


def refused(ended: ProgramResult, status: int, *words: str) -> None:
    assert ended.status == status, ended
    assert ended.out == b""
    line = ended.err.strip().splitlines()[-1]
    for word in words:
        assert word in line, line


def new_node(cluster: Cluster, name: str) -> None:
    """Join a new node with `init --join` and `node`."""
    data = cluster.directory / name
    port = cluster.base_port + 10 * (int(name[1:]) - 1)
    flags = ("--node", name, "--join", cluster.nodes["n1"].client)
    made = run_program("init", "--data", str(data), *flags, "--client", f"127.0.0.1:{port}")
    assert made.status == 0, made
    cluster.start_node(data)


@pytest.mark.timeout(240)
def test_recovery_from_one_surviving_node_of_three(tmp_path: Path) -> None:
    """The controller and both groups lose two of their three replicas, including the disks.

    Every acknowledged write that reached the survivor is kept, and the cluster grows again.
    """
    with running(tmp_path, groups=2, shards=SHARDS) as cluster:
        run(fill(cluster))
        identity = cluster.cluster.hex()
        lose(cluster, "n2", "n3")
        refused(cluster.cli("ctl", "recover", "plan", "1"), 3, "controller is not responding")

        said = done(cluster.cli("ctl", "recover", "plan", "0"))
        assert "n1: replica 1" in said
        assert "n2: no response" in said
        assert "MAY BE LOST: acknowledged writes in entries" in said
        apply = ("ctl", "recover", "apply")
        refused(cluster.cli(*apply, "0", "--cluster", "00" * 16), 1, "is not the ID")
        refused(cluster.cli(*apply, "0"), 2, "--cluster")
        assert "recovered from n1" in done(cluster.cli(*apply, "0", "--cluster", identity))

        for gid in ("1", "2"):
            plan = json.loads(done(cluster.cli("ctl", "recover", "plan", gid, "--json")))
            assert (plan["choice"], plan["alive"]) == ("n1", False)
            assert plan["acknowledged_may_be_gone"] is True
            foretold = done(cluster.cli(*apply, gid, "--cluster", identity, "--dry-run"))
            assert "MAY BE LOST" in foretold and f"group {gid}: recover from n1" in foretold
            ended = cluster.cli(*apply, gid, "--cluster", identity, "--timeout", "30")
            assert f"group {gid} recovered from n1, in configuration" in done(ended)
        refused(cluster.cli(*apply, "1", "--cluster", identity), 1, "nothing to recover")
        history = json.loads(done(cluster.cli("ctl", "query", "--json")))
        first = json.loads(done(cluster.cli("ctl", "query", "1", "--json")))
        assert history["config"] == first["config"] + 2, "each recovery adds a configuration"
        assert history["groups"]["1"]["uuid"] != first["groups"]["1"]["uuid"]
        with shardkv.connect(cluster.endpoints[:1]) as kv:
            for key, value in KEYS.items():
                assert kv.get(key) == value
            assert kv.put("since", "the recovery") > CONFIG_SPAN
            lost = kv.put("key 0", KEYS[b"key 0"], if_version=1)
            assert lost > CONFIG_SPAN, "a lost version must not be reused"
            with pytest.raises(VersionMismatch):
                kv.put("key 0", "by who has read what is lost", if_version=2)

        cluster.disable_rebalancing()
        for name in ("n4", "n5"):
            new_node(cluster, name)
        refused(
            cluster.cli(*apply, "0", "--cluster", identity, "--nodes", "n4,n4"),
            1,
            "must not contain duplicates",
        )
        nodes = ("--nodes", "n4,n5", "--timeout", "60")
        for gid in ("0", "1", "2"):
            grow = (*apply, gid, "--cluster", identity, *nodes)
            wait_for(partial(succeeds, cluster, grow), f"group {gid} grown", 60)
            assert done(cluster.cli(*grow)) == f"group {gid} recovered from n1, on n1,n4,n5\n"
            assert done(cluster.cli(*grow, "--dry-run")) == f"group {gid}: expand to n1,n4,n5\n"
        cluster.kill("n1")
        ports = [cluster.base_port + 10 * number for number in (3, 4)]
        with shardkv.connect([f"127.0.0.1:{port}" for port in ports]) as kv:
            for key, value in KEYS.items():
                assert kv.get(key) == value
            assert kv.get("since") == b"the recovery"


@pytest.mark.timeout(240)
def test_recovery_plan_considers_a_stopped_nodes_directory(tmp_path: Path) -> None:
    """The plan takes a stopped node's directory into account without modifying it."""
    with running(tmp_path, groups=1, shards=SHARDS) as cluster:
        run(fill(cluster))
        identity = cluster.cluster.hex()
        done(cluster.cli("status"))
        cluster.kill("n1")
        with shardkv.connect(cluster.endpoints[1:]) as kv:
            for number in range(50):
                kv.put(f"late {number}", "x")
        lose(cluster, "n3")
        cluster.kill("n2")
        data = cluster.nodes["n2"].data
        before = contents(data)
        cluster.restart("n1")

        plan = ("ctl", "recover", "plan", "0", "--json")
        alone = json.loads(done(cluster.cli(*plan)))
        both = json.loads(done(cluster.cli(*plan, "--data-dir", str(data))))

        assert alone["choice"] == both["choice"] == "n1"
        assert both["left"][0]["node"] == "n2"
        assert both["left"][0]["index"] > alone["left"][0]["index"] or (
            both["left"][0]["term"] > alone["left"][0]["term"]
        )
        assert contents(data) == before
        apply = ("ctl", "recover", "apply", "0", "--cluster", identity)
        refused(
            cluster.cli(*apply, "--data-dir", str(data)),
            1,
            "n2 has a longer log",
            "start that node",
        )
        refused(cluster.cli(*plan, "--data-dir", str(cluster.nodes["n1"].data)), 5, "in use")
        refused(cluster.cli(*plan, "--data-dir", str(tmp_path)), 4, "not initialized")
        stranger = tmp_path / "stranger"
        node_directory.create(stranger, cluster=b"another's id....", settings={"node": "n2"})
        refused(cluster.cli(*plan, "--data-dir", str(stranger)), 1, "belongs to another cluster")
        cluster.restart("n2")  # this restores the quorum, so no recovery is needed
        with shardkv.connect(cluster.endpoints[:2]) as kv:
            assert kv.get("late 49") == b"x"
        refused(cluster.cli(*apply), 1, "nothing to recover")


@pytest.mark.timeout(240)
def test_abandoning_a_lost_group_reassigns_its_shards_empty(tmp_path: Path) -> None:
    """All three nodes of a group are lost, and its shards restart empty in the other group.

    That group's own shards are unaffected, and a client with an old session is not mistaken for
    another client.
    """
    with running(tmp_path, nodes=6, groups=2, shards=SHARDS) as cluster:
        run(fill(cluster))
        identity = cluster.cluster.hex()
        config = json.loads(done(cluster.cli("ctl", "query", "--json")))
        gone = config["groups"]["1"]
        assert sorted(gone["nodes"]) == ["n4", "n5", "n6"]
        refused(cluster.cli("ctl", "abandon", "1", "--cluster", identity), 1, "still holds group 1")
        lose(cluster, "n4", "n5")
        cluster.kill("n6")
        standing = {
            group["gid"]: group
            for group in json.loads(cluster.cli("status", "--json").out)["groups"]
        }
        assert standing[1]["leader"] is None, (
            "the lost group must still be listed, without a leader"
        )
        for flags in ([], ["--dry-run"]):
            refused(cluster.cli("ctl", "forget", "n6", *flags), 1, "`shardkv ctl recover plan 1`")
        explained = cluster.cli("ctl", "explain", "1")
        assert (explained.status, b"group 1: leaderless" in explained.out) == (1, True), explained
        assert "no replica found" in done(cluster.cli("ctl", "recover", "plan", "1"))
        refused(
            cluster.cli("ctl", "recover", "apply", "1", "--cluster", identity), 1, "no running node"
        )
        refused(
            cluster.cli("ctl", "abandon", "9", "--cluster", identity), 1, "group 9 does not exist"
        )
        refused(cluster.cli("ctl", "abandon", "1"), 2, "--cluster")
        refused(cluster.cli("ctl", "abandon", "0", "--cluster", identity), 2, "from 1 to")

        abandon = ("ctl", "abandon", "1", "--cluster", identity, "--timeout", "30")
        foretold = done(cluster.cli(*abandon, "--dry-run")).splitlines()
        assert json.loads(done(cluster.cli("ctl", "query", "--json"))) == config, (
            "the dry run must change nothing"
        )
        said = done(cluster.cli(*abandon))

        number = config["config"] + 1
        assert foretold == [f"config {number} would abandon group 1", *said.splitlines()[1:]]
        assert said.startswith(f"config {config['config'] + 1}\nlost and reset to empty: shards ")
        after = json.loads(done(cluster.cli("ctl", "query", "--json")))
        assert list(after["groups"]) == ["2"]
        assert set(after["shards"]) == {2}
        with shardkv.connect(cluster.endpoints[:3]) as kv:
            for key, value in KEYS.items():
                lost = ROUTING(key) in gone["shards"]
                assert kv.get(key) == (None if lost else value)
            assert kv.put(b"key 1", b"again") > CONFIG_SPAN
            assert kv.get(b"key 1") == b"again"
        again = cluster.cli("ctl", "abandon", "1", "--cluster", identity)
        assert (again.status, again.out) == (
            0,
            b"nothing to do: group 1 was already abandoned\n",
        ), again
        refused(cluster.cli("ctl", "abandon", "2", "--cluster", identity), 1)
        refused(cluster.cli("ctl", "join", "1=n1,n2,n3"), 1)

        # One node was only switched off. Its replica must not serve, and stays until it is retired.
        cluster.start_node(cluster.nodes["n6"].data)
        retire = ("ctl", "retire", "1", "n6", "--cluster", identity)
        wait_for(lambda: succeeds(cluster, retire), "the former replica to be silent, and deleted")
        assert "nothing to do" in done(cluster.cli(*retire))
        refused(
            cluster.cli("ctl", "retire", "2", "n1", "--cluster", identity), 1, "is not superseded"
        )


def test_recovery_is_refused_while_a_quorum_is_alive(tmp_path: Path) -> None:
    with running(tmp_path, groups=1, shards=SHARDS) as cluster:
        identity = cluster.cluster.hex()
        cluster.kill("n3")

        assert "nothing to recover" in done(cluster.cli("ctl", "recover", "plan", "1"))
        apply = ("ctl", "recover", "apply")
        for how in ((), ("--dry-run",)):
            refused(cluster.cli(*apply, "1", "--cluster", identity, *how), 1, "nothing to recover")
        refused(cluster.cli(*apply, "7", "--cluster", identity), 1, "group 7 does not exist")
        refused(cluster.cli(*apply, "x", "--cluster", identity), 2)
        refused(
            cluster.cli(*apply, "1", "--cluster", identity, "--nodes", "n9", "--timeout", "3"),
            1,
            "unknown node 'n9'",
        )

        with shardkv.connect(cluster.endpoints[:2]) as kv:
            kv.put("a", "b")
