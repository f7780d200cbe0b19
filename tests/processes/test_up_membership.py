"""Tests that `shardkv up` resumes a cluster whose nodes have changed or are still exiting."""

import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.auth_setup import as_ops
from tests.support.processes import Cluster, is_running, processes_naming, running, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


def test_up_leaves_out_a_forgotten_node_and_starts_its_replacement(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        cluster.disable_rebalancing()
        n3, n4 = cluster.data / "n3", cluster.data / "n4"
        client, seed = f"127.0.0.1:{cluster.base_port + 30}", cluster.endpoints[0]
        as_ops(cluster, "init", f"--data={n4}", "--node=n4", f"--client={client}", f"--join={seed}")
        replacement = cluster.start_node(n4)
        wait_for(lambda: "n4" in (n3 / "nodes").read_text(), "n4 to register")
        as_ops(cluster, "ctl", "replace", "n3", "n4", "--timeout", "60")
        cluster.kill("n3")
        as_ops(cluster, "ctl", "forget", "n3", "--timeout", "60")
        wait_for(lambda: "n3" not in (n4 / "nodes").read_text(), "n4 to hear of that")
        replacement.kill()
        replacement.wait()
        assert cluster.interrupt() == 0

        for _ in ("with its directory", "without it"):
            cluster.nodes.clear()
            cluster.start()

            assert list(cluster.nodes) == ["n1", "n2", "n4"]
            assert cluster.up_stderr().startswith("starting 3 nodes in ")
            assert "n3 was forgotten and is not started" in cluster.up_stderr()
            assert cluster.interrupt() == 0
            shutil.rmtree(n3, ignore_errors=True)


def join(cluster: Cluster, number: int, data: Path) -> subprocess.Popen[bytes]:
    """Start a new node, and wait until n1 has saved its name."""
    name, client = f"n{number}", f"127.0.0.1:{cluster.base_port + 10 * (number - 1)}"
    seed = cluster.endpoints[0]
    as_ops(
        cluster, "init", f"--data={data}", f"--node={name}", f"--client={client}", "--join", seed
    )
    process = cluster.start_node(data)
    wait_for(lambda: name in (cluster.data / "n1" / "nodes").read_text(), f"{name} to register")
    return process


def stop_all(cluster: Cluster, *joined: subprocess.Popen[bytes]) -> None:
    for process in joined:
        process.kill()
        process.wait()
    assert cluster.interrupt() == 0
    cluster.nodes.clear()


def test_up_starts_the_joined_nodes_in_its_directory_and_names_the_others(tmp_path: Path) -> None:
    with running(tmp_path, nodes=1, replicas=1) as cluster:
        cluster.disable_rebalancing()
        n2, n3, elsewhere = cluster.data / "n2", cluster.data / "n3", tmp_path / "elsewhere"
        joined = [join(cluster, 2, n2), join(cluster, 3, n3)]
        assert cluster.cli("put", "key", "value").status == 0
        for gid in ("0", "1"):
            for node in ("n2", "n3"):
                as_ops(cluster, "ctl", "add-replica", gid, node, "--timeout", "60")
        stop_all(cluster, *joined)

        cluster.start()

        assert list(cluster.nodes) == ["n1", "n2", "n3"]
        assert cluster.up_stderr().startswith("starting 3 nodes in ")
        assert cluster.cli("get", "key").out == b"value"
        stop_all(cluster)
        assert processes_naming(cluster.data) == []

        with socket.create_server(("127.0.0.1", cluster.base_port + 20)):  # n3's port
            cluster.start()
        assert list(cluster.nodes) == ["n1", "n2"]
        assert f"restart it with: shardkv node --data {n3}" in cluster.up_stderr()
        stop_all(cluster)

        n2.rename(elsewhere)
        n3.rename(n2)  # The directory now has the name of one node and the data of another.
        cluster.begin()
        wait_for(lambda: cluster.up_stderr().count("`up` cannot start it") == 2, "both names")
        assert processes_naming(n2) == []
        cluster.start_node(elsewhere)
        cluster.wait_ready()
        assert list(cluster.nodes) == ["n1"]
        assert "n3 is not running, so its replica is missing" in cluster.up_stderr()


def test_up_runs_a_cluster_whose_initial_nodes_were_all_replaced(tmp_path: Path) -> None:
    with running(tmp_path, nodes=1, replicas=1) as cluster:
        n2 = cluster.data / "n2"
        process, new = join(cluster, 2, n2), f"--endpoints=127.0.0.1:{cluster.base_port + 10}"
        as_ops(cluster, "ctl", "replace", "n1", "n2", "--timeout", "60")
        cluster.kill("n1")
        as_ops(cluster, "ctl", "forget", "n1", new, "--timeout", "60")
        wait_for(lambda: "n1" not in (n2 / "nodes").read_text(), "n2 to hear of that")
        stop_all(cluster, process)

        cluster.begin()

        wait_for(lambda: "ready" in cluster.lines(), "ready")
        assert [line.split()[0] for line in cluster.lines()] == ["n2", "page", "ready"]
        assert cluster.cli("put", "key", "value", new).status == 0


def test_up_does_not_start_a_joined_node_that_was_forgotten(tmp_path: Path) -> None:
    with running(tmp_path, nodes=1, replicas=1) as cluster:
        cluster.disable_rebalancing()
        n2 = cluster.data / "n2"
        process = join(cluster, 2, n2)
        wait_for(lambda: (n2 / "nodes").is_file() and "n2" in (n2 / "nodes").read_text(), "a list")
        process.kill()
        process.wait()
        as_ops(cluster, "ctl", "forget", "n2", "--timeout", "60")
        wait_for(lambda: "n2" not in (cluster.data / "n1" / "nodes").read_text(), "n1 to hear")
        stop_all(cluster)

        cluster.start()

        assert list(cluster.nodes) == ["n1"]
        assert "n2 was forgotten and is not started" in cluster.up_stderr()


def test_up_starts_a_node_that_only_an_outdated_list_lacks(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        assert cluster.interrupt() == 0
        saved = cluster.data / "n1" / "nodes"
        lines = saved.read_text().splitlines(keepends=True)
        saved.write_text("".join(line for line in lines if not line.startswith("n3")))
        cluster.nodes.clear()

        cluster.start()

        assert list(cluster.nodes) == ["n1", "n2", "n3"]
        assert "forgotten" not in cluster.up_stderr()


def test_up_waits_for_a_node_that_was_starting_when_its_up_was_killed(tmp_path: Path) -> None:
    with running(tmp_path, nodes=1, replicas=1) as cluster:
        assert cluster.interrupt() == 0
        cluster.begin()
        (orphan,) = wait_for(lambda: processes_naming(cluster.data / "n1"), "the node's process")
        os.kill(orphan, signal.SIGSTOP)
        cluster.up.kill()
        cluster.up.wait()

        cluster.begin()
        wait_for(lambda: "an earlier `shardkv up`" in cluster.up_stderr(), "up to wait")
        os.kill(orphan, signal.SIGCONT)
        cluster.wait_ready()

        assert not is_running(orphan)
        assert cluster.cli("put", "key", "value").status == 0
