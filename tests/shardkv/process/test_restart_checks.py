"""A real node's restart rehearsal reaches every signal, and leaves the node in service."""

import json
import socket

import pytest

from shardkv.cli.main import run
from shardkv.cluster.backup.replication import PLAN_FILE, RestorePlan
from shardkv.datadir import shard_count
from shardkv.node import rehearser
from tests.support.threaded_nodes import threaded_node

pytestmark = [pytest.mark.slow, pytest.mark.real]


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(rehearser, "PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(rehearser, "CONFIRM_SECONDS", 0.01)
    with threaded_node(tmp_path / "n1", election_min_ms=400) as running:
        monkeypatch.setenv("SHARDKV_ENDPOINTS", running.given["client"])
        yield running


def add_setting(line):
    def edit(directory):
        with (directory / "node.yaml").open("a") as file:
            file.write(f"{line}\n")

    return edit


def replace_log_with_directory(directory):
    (directory / "node.log").unlink(missing_ok=True)
    (directory / "node.log").mkdir()


DAMAGE = {
    "node.yaml": lambda directory: (directory / "node.yaml").unlink(),
    "hartbeat_ms": add_setting("hartbeat_ms: 50"),
    "missing.secret": add_setting("node_secret_file: missing.secret"),
    "records 7": lambda directory: shard_count.save(directory, 7),
    "node.log": replace_log_with_directory,
    PLAN_FILE: lambda directory: (directory / PLAN_FILE).write_text("{"),
}


@pytest.mark.parametrize("cause", DAMAGE)
def test_every_signal_reports_a_node_that_could_not_start(node, capsys, cause):
    assert run(["ctl", "wait"]) == 0
    DAMAGE[cause](node.directory)

    assert run(["ctl", "wait", "--timeout", "1"]) == 3
    assert cause in capsys.readouterr().err
    assert run(["status"]) == 1
    assert "cannot restart" in capsys.readouterr().out
    code, health = node.http("GET", "/health")
    assert code == 200
    assert cause in health
    assert "\nshardkv_restart_unsafe 1.0" in node.http("GET", "/metrics")[1]
    cluster = node.http("GET", "/cluster")[1]
    assert "cannot_restart" in [one["kind"] for one in json.loads(cluster)["findings"]]
    assert cause not in cluster, "every user can read this document"


def test_an_edited_port_must_be_free(node, capsys):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        node.flags["http"] = address

        assert run(["ctl", "wait", "--timeout", "1"]) == 3
        assert address in capsys.readouterr().err
    assert run(["ctl", "wait"]) == 0


def test_wait_waits_for_a_restore(node, capsys):
    RestorePlan((), 1, False).write(node.directory)

    assert run(["ctl", "wait", "--timeout", "1"]) == 3
    assert "restored groups" in capsys.readouterr().err
    assert run(["status"]) == 0
    (node.directory / PLAN_FILE).unlink()
    assert run(["ctl", "wait"]) == 0


def test_every_signal_shows_the_warnings_of_the_health_endpoint(node, capsys):
    warning = "election_min_ms (400) is below"

    assert warning in node.http("GET", "/health")[1]
    assert warning in node.http("GET", "/cluster")[1]
    for command in (["status", "--json"], ["ctl", "wait"]):
        assert run(command) == 0
        assert f"n1: {warning}" in "".join(capsys.readouterr())
