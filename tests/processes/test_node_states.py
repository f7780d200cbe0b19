"""Tests for cordons, drains and address reuse on real processes, including release 0.3.0."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.cluster_operations import ctl, fetch, http_nodes, status
from tests.support.processes import Cluster, running, wait_for
from tests.support.versions import RELEASE_0_3, version_of

pytestmark = pytest.mark.long


def voters(cluster: Cluster) -> list[list[str]]:
    return [sorted(group["voters"] or ()) for group in status(cluster)["groups"]]


def upgrade(cluster: Cluster, name: str) -> None:
    cluster.send(name, signal.SIGTERM)
    cluster.wait_ended(name)
    cluster.restart(name)
    ctl(cluster, "wait")


def test_states_are_set_shown_authorized_and_audited(tmp_path: Path) -> None:
    with running(tmp_path, nodes=5) as cluster:
        cluster.disable_rebalancing()
        assert ctl(cluster, "cordon", "n5", "--dry-run") == "mark n5 as cordoned\n"
        assert ctl(cluster, "drain", "n2", "--dry-run").startswith("mark n2 as draining\n")
        unknown = cluster.cli("ctl", "cordon", "n5", "n9", "--timeout", "2")
        assert unknown.status == 1 and "unknown node 'n9'" in unknown.err
        assert set(status(cluster)["placement"].values()) == {"active"}

        assert ctl(cluster, "cordon", "n5") == "n5 is cordoned\n"
        assert json.loads(ctl(cluster, "drain", "n2", "--json")) == {
            "drained": "n2",
            "moved": {"0": "n4"},
            "nodes": [{"node": "n2", "placement": "drained", "moved": {"0": "n4"}}],
        }

        expected = dict.fromkeys(cluster.nodes, "active") | {"n2": "drained", "n5": "cordoned"}
        assert status(cluster)["placement"] == expected
        assert "ALIVE, cordoned" in cluster.cli("status").out.decode()
        wait_for(lambda: http_nodes(cluster, "placement") == expected, "the states in /cluster")
        metrics = fetch(cluster, "n5", "/metrics")
        assert 'shardkv_node_placement{state="cordoned"} 1.0' in metrics
        assert 'shardkv_node_placement{state="active"} 0.0' in metrics

        protect(cluster)
        token = str(add_user(cluster, "web", "--write-all"))
        for verb in ("cordon", "uncordon", "drain"):
            denied = cluster.cli("ctl", verb, "n5", SHARDKV_TOKEN_FILE=token)
            assert denied.status != 0 and "may not operate" in denied.err
        assert ctl(cluster, "uncordon", "n2", "n5") == "n2 is active\nn5 is active\n"
        assert ctl(cluster, "drain", "n3").startswith("n3 holds no replica: ")

        def audited() -> bool:
            logs = "".join(path.read_text() for path in cluster.data.glob("*/audit.log"))
            return "turn auto-grow off" in logs and any(
                "node states: n2 active, n5 active" in line and "ops" in line
                for line in logs.splitlines()
            )

        wait_for(audited, "the change in the audit log")


def test_a_node_that_0_3_drained_stays_drained_after_the_upgrade(tmp_path: Path) -> None:
    old = version_of(RELEASE_0_3, tmp_path / "0.3.0")

    def old_ctl(*words: str) -> subprocess.CompletedProcess[str]:
        command = [*old, "ctl", *words, "--endpoints", ",".join(cluster.endpoints)]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def state(node: str) -> str:
        return str(status(cluster)["placement"].get(node))

    sources = {"PYTHONPATH": str(tmp_path / "0.3.0")}
    with running(tmp_path / "cluster", nodes=5, settings=sources) as cluster:
        del cluster.settings["PYTHONPATH"]  # A node that restarts runs the current version.
        cluster.disable_rebalancing()
        assert {node["version"] for node in status(cluster)["nodes"]} == {"0.3.0"}
        assert old_ctl("drain", "n2").returncode == 0
        assert cluster.interrupt() == 0

        cluster.start()

        wait_for(lambda: state("n2") == "drained", "the migration", 30)
        assert "drained (implicit)" in cluster.cli("status").out.decode()
        refused = cluster.cli("ctl", "drain", "n4", "n5")
        assert refused.status == 1 and "n2 is drained" in refused.err
        ctl(cluster, "uncordon", "n2")
        ctl(cluster, "drain", "n4")
        assert not any("n4" in each for each in voters(cluster))


def test_a_new_node_takes_over_the_address_of_a_dead_one(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        as_ops(cluster, "put", "key", "value")
        data, address = tmp_path / "n4", cluster.nodes["n2"].client
        init = ("init", "--data", str(data), "--node", "n4", "--client", address)
        init += ("--join", ",".join(cluster.endpoints))
        taken = cluster.cli(*init)
        assert taken.status == 1 and "node n2, which is running" in taken.err
        cluster.kill("n2")

        hint = as_ops(cluster, *init).err

        assert "`shardkv ctl replace n2 n4`" in hint and "`shardkv ctl forget n2`" in hint
        cluster.start_node(data)
        wait_for(lambda: "n4" in status(cluster)["placement"], "n4 has registered")
        assert list(status(cluster)["silent"]) == ["n2"]
        wait_for(lambda: "n4" in http_nodes(cluster, "state"), "n4 in /cluster")
        assert http_nodes(cluster, "state")["n2"] == "silent"
        ctl(cluster, "replace", "n2", "n4")
        ctl(cluster, "forget", "n2")
        ctl(cluster, "wait")
        assert voters(cluster) == [["n1", "n3", "n4"]] * 2
        cluster.kill("n3")
        assert as_ops(cluster, "get", "key", "--timeout", "30").out.strip() == b"value"
