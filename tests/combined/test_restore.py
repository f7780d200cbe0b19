"""Restores a point that a continuous backup recorded in the middle of a bulk load.

If `OTHER_BINDING_PYTHON` is set, as in `.ci/bindings`, the restored nodes then restart with the
other LevelDB binding.
"""

import json
import os
import shutil
import signal
import time
from datetime import datetime
from pathlib import Path

import pytest

from tests.combined.alarms import check_logs
from tests.combined.clients import STEP_SECONDS, Clients, client_processes, timed
from tests.combined.operations import (
    add_application,
    check_value_files,
    compare_replicas,
    monitor_status,
    stop,
)
from tests.restarts.cluster import MUTUAL_TLS, SecureCluster, secure_cluster
from tests.support.processes import PROGRAM, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * STEP_SECONDS)]


def points(cluster: SecureCluster, history: Path) -> list[str]:
    listed = cluster.cli("backup", "list", str(history), "--json")
    assert listed.status == 0, listed.err
    return [point for series in json.loads(listed.out)["series"] for point in series["points"]]


def seconds(point: str) -> float:
    return datetime.fromisoformat(point).timestamp()


def load_and_back_up(cluster: SecureCluster, clients: Clients, history: Path) -> str:
    """Return a point that needs both snapshots and logged writes, and that more writes follow."""
    clients.start_load()
    clients.wait_for_writes(0.3)
    shell = cluster.open_shell("follow")
    backup = shell.begin("backup", str(history), "--follow", "--every", "1", **cluster.variables)
    with timed("first point"):
        wait_for(lambda: "has a point" in shell.stderr_so_far(), "a point", STEP_SECONDS, pause=0.2)
    clients.wait_for_writes(0.5)
    now = time.time()
    point, *_ = wait_for(
        lambda: [point for point in points(cluster, history) if seconds(point) > now],
        "a point during the load",
        STEP_SECONDS,
        pause=1,
    )
    clients.wait_for_writes(0.1)
    clients.finish()
    clients.verify()
    clients.check_lock()

    cluster.run("delete", "--prefix", "client-0/")
    os.kill(backup, signal.SIGTERM)
    stopped = shell.end()
    print(stopped.err, end="")
    assert stopped.status == 0
    assert "warning" not in stopped.err
    return point


def restore(cluster: SecureCluster, history: Path, point: str) -> None:
    """Replace the nodes' directories, as the manual says for a restore onto several machines."""
    extracted, restored = history.with_name("extracted"), history.with_name("restored")
    stop(cluster, *cluster.nodes)
    for node in cluster.nodes:
        shutil.rmtree(node.data)
    cluster.run("backup", "extract", str(history), str(extracted), "--at", point)
    cluster.run("restore", str(extracted), "--data", str(restored))
    for node in cluster.nodes:
        (restored / node.name).rename(node.data)
    cluster.start(*cluster.nodes)
    cluster.run("ctl", "wait", "--redundant", "--timeout", str(STEP_SECONDS))


def test_a_point_in_the_middle_of_a_bulk_load_is_restored_exactly(tmp_path: Path) -> None:
    history = tmp_path / "backups" / "history"
    history.parent.mkdir()
    with (
        secure_cluster(tmp_path, MUTUAL_TLS, shards=64, groups=2) as cluster,
        client_processes(cluster.namespace.enter) as clients,
    ):
        directories = [node.data for node in cluster.nodes]
        variables = add_application(cluster)
        clients.call("connect", variables)
        with monitor_status(cluster), timed("load and backup"):
            point = load_and_back_up(cluster, clients, history)
        clients.call("close")
        check_logs(directories)

        with timed("restore"):
            restore(cluster, history, point)
        with monitor_status(cluster, "restored-status"):
            clients.call("connect", variables)
            clients.call("rewind", seconds(point) - 1, seconds(point) + 1)
            clients.verify()
            compare_replicas(cluster)
        check_value_files(directories)

        if other_python := os.environ.get("OTHER_BINDING_PYTHON"):
            cluster.program = (other_python, *PROGRAM[1:])
            stop(cluster, *cluster.nodes)
            cluster.start(*cluster.nodes)
            cluster.wait_until_healthy()
            clients.start_load(0.1)
            clients.finish()
            cluster.run("ctl", "compact", "--timeout", str(STEP_SECONDS))
            clients.verify()
        check_logs(directories)
