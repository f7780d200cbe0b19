"""Tests for `shardkv ctl move-budget` on real nodes, including one of release 0.6.0."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.auth_setup import add_user, protect
from tests.support.cluster_operations import ctl, http_nodes, status
from tests.support.processes import Cluster, running, wait_for

pytestmark = pytest.mark.long


def budgets(cluster: Cluster) -> dict[str, Any]:
    return {node["node"]: node["move_budget_percent"] for node in status(cluster)["nodes"]}


def test_the_budget_is_set_shown_authorized_and_audited(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        cluster.wait_until_healthy()
        for bad, why in (("0", "from 1 to 100"), ("101", "from 1 to 100"), ("0.5", "'0.5'")):
            ended = cluster.cli("ctl", "move-budget", bad)
            assert ended.status == 2 and why in ended.err, ended
        assert ctl(cluster, "move-budget", "60", "--dry-run") == "n1: 15%\nn2: 15%\nn3: 15%\n"
        assert b"move budget" not in cluster.cli("status").out

        sixty = dict.fromkeys(cluster.nodes, 60)
        assert ctl(cluster, "move-budget", "60%") == "n1: 60%\nn2: 60%\nn3: 60%\n"
        assert json.loads(ctl(cluster, "move-budget", "--json")) == {"move_budget_percent": sixty}
        assert budgets(cluster) == http_nodes(cluster, "move_budget_percent") == sixty

        protect(cluster)
        token = str(add_user(cluster, "web", "--write-all"))
        denied = cluster.cli("ctl", "move-budget", "90", SHARDKV_TOKEN_FILE=token)
        assert denied.status == 1 and "may not operate" in denied.err
        shown = cluster.cli("ctl", "move-budget", SHARDKV_TOKEN_FILE=token)
        assert shown.out == b"n1: 60%\nn2: 60%\nn3: 60%\n"
        ctl(cluster, "move-budget", "45")

        def is_audited(node: str) -> bool:
            lines = (cluster.data / node / "audit.log").read_text().splitlines()
            return any("admin.move_budget percent=45" in line and "ops" in line for line in lines)

        wait_for(lambda: all(map(is_audited, cluster.nodes)), "the change in every audit log")


def test_the_command_names_the_nodes_that_did_not_take_the_budget(tmp_path: Path) -> None:
    with running(tmp_path / "cluster") as cluster:
        ctl_words = ("ctl", "move-budget", "40")
        assert cluster.cli(*ctl_words).out == b"n1: 40%\nn2: 40%\nn3: 40%\n"

        cluster.kill("n2")
        ended = cluster.cli(*ctl_words)
        assert (ended.status, ended.out) == (3, b"n1: 40%\nn3: 40%\n")
        assert "n2 (" in ended.err

        cluster.restart("n2")
        cluster.wait_until_healthy()
        assert budgets(cluster) == {"n1": 40, "n2": 15, "n3": 40}
        assert b"move budget (default 15%): n1 40%, n2 15%, n3 40%\n" in cluster.cli("status").out
