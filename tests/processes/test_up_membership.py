"""Tests that `shardkv up` resumes a cluster whose nodes have changed or are still exiting."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.support.auth_setup import as_ops
from tests.support.processes import is_running, processes_naming, running, wait_for

pytestmark = [pytest.mark.release, pytest.mark.timeout(240)]


def test_up_leaves_out_a_forgotten_node_and_names_its_replacement(tmp_path: Path) -> None:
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
        assert cluster.interrupt() == 0

        for _ in ("with its directory", "without it"):
            cluster.nodes.clear()
            cluster.start()

            assert list(cluster.nodes) == ["n1", "n2"]
            assert "n3 was forgotten and is not started" in cluster.up_stderr()
            assert "n4 is not running, so its replica is missing" in cluster.up_stderr()
            assert f"shardkv node --data {n4}" in cluster.up_stderr()
            assert cluster.interrupt() == 0
            shutil.rmtree(n3, ignore_errors=True)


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
