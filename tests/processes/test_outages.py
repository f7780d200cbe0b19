"""Tests that all commands and errors report a quorum loss consistently.

They must state how many nodes respond, how many are needed, and which nodes to start.
"""

import asyncio
import re
import socket
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

import shardkv
from shardkv import aio
from shardkv.errors import OutcomeUnknown, Unavailable
from tests.support.processes import PROGRAM, Cluster, ForkServer, environment, running

pytestmark = pytest.mark.long

SAID = "1 of 3 nodes is responding, but a quorum needs 2: start n1 or n3 "


def run_cli(cluster: Cluster, *words: str) -> tuple[int, str]:
    """Return the exit status and standard error of a command run next to the cluster's data."""
    done = subprocess.run(
        [*PROGRAM, *words],
        capture_output=True,
        cwd=cluster.directory,
        env=environment(),
        timeout=30,
        check=False,
    )
    return done.returncode, done.stderr.decode()


async def errors_of(endpoint: str) -> list[str]:
    """Return the errors of a client that knows only the surviving node."""
    found = []
    async with aio.connect(endpoint, timeout=3) as clerk:
        for work in (clerk.get("a"), clerk.put("a", "1"), clerk.list_page()):
            with pytest.raises((Unavailable, OutcomeUnknown)) as raised:
                await work
            found.append(str(raised.value))
    return found


def test_all_commands_name_the_missing_nodes(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        for name in ("n1", "n3"):
            cluster.kill(name)
        start = "shardkv node --data ./data/n1"

        for words in (["ctl", "query"], ["ctl", "move", "0", "1"], ["ctl", "wait"]):
            status, err = run_cli(cluster, *words, "--timeout", "1")
            assert status == 3 and f"{SAID}({start})" in err, err
        for words in (
            ["status"],
            ["ctl", "plan"],
            ["ctl", "explain", "s1"],
            ["ctl", "explain", "0"],
        ):
            status, err = run_cli(cluster, *words, "--timeout", "1")
            assert status == 1 and err.endswith(f"{SAID}({start})\n"), err
        for text in asyncio.run(errors_of(cluster.nodes["n2"].client)):
            assert SAID.strip() in text

        cluster.kill("n2")
        status, err = run_cli(cluster, "ctl", "query", "--timeout", "1")
        assert (
            status == 3 and "none of the 3 nodes is responding: start them (shardkv node" in err
        ), err
        cluster.crash()
        for words in (["get", "a"], ["ctl", "query"], ["status"]):
            status, err = run_cli(cluster, *words, "--timeout", "1")
            assert status == 3 and err.endswith("start them (shardkv up --data ./data)\n"), err


def test_suggested_command_restores_quorum(tmp_path: Path) -> None:
    with running(tmp_path) as cluster, shardkv.connect(cluster.endpoints) as kv:
        kv.put("a", "1")
        for name in ("n1", "n3"):
            cluster.kill(name)

        advice = re.search(
            r"\((shardkv node [^)]+)\)", run_cli(cluster, "ctl", "query", "--timeout", "1")[1]
        )
        assert advice is not None
        again = subprocess.Popen(
            [*PROGRAM, *advice[1].split()[1:]], cwd=cluster.directory, env=environment()
        )
        try:
            assert kv.get("a", timeout=20) == b"1"
        finally:
            again.kill()
            again.wait()


def test_ctl_wait_can_start_before_any_node_responds(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        cluster.crash()
        with subprocess.Popen(
            [*PROGRAM, "ctl", "wait"],
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            cwd=cluster.directory, env=environment(),
        ) as waiting:  # fmt: skip
            assert waiting.stderr is not None
            assert (
                "waiting: nothing was done: none of the 3 nodes is responding"
                in waiting.stderr.readline()
            )
            cluster.start("--nodes", "3")
            assert waiting.communicate(timeout=60)[0] == "every group is healthy\n"


def test_an_inaccessible_default_directory_fails_only_discovery(tmp_path: Path) -> None:
    here = tmp_path / "here"
    here.mkdir()
    (here / "data").symlink_to("data")
    with running(here, data=tmp_path / "elsewhere") as cluster:
        endpoints = ",".join(cluster.endpoints)
        assert f"export SHARDKV_ENDPOINTS={endpoints}" in cluster.up_stderr().splitlines()

        assert run_cli(cluster, "put", "a", "1", "--endpoints", endpoints) == (0, "")
        assert run_cli(cluster, "status", "--endpoints", endpoints)[0] == 0
        status, message = run_cli(cluster, "get", "a")
        assert status == 2 and "cannot check for the cluster file ./data/" in message


def test_cluster_with_a_custom_data_directory_is_found(tmp_path: Path) -> None:
    """Commands find it through the line that `up` prints, and when run inside that directory."""
    data = tmp_path / "elsewhere"
    with running(tmp_path / "here", data=data) as cluster:
        lines = cluster.up_stderr().splitlines()
        assert f"export SHARDKV_ENDPOINTS={','.join(cluster.endpoints)}" in lines

        assert "no cluster found: pass --endpoints" in run_cli(cluster, "get", "a")[1]
        cluster.directory = data
        assert run_cli(cluster, "put", "a", "1") == (0, "")


def test_command_with_a_timeout_waits_for_a_node_to_start(tmp_path: Path) -> None:
    with running(tmp_path, nodes=1, replicas=1) as cluster, closing(ForkServer(tmp_path)) as shell:
        assert shell.run("put", "a", "1", "--endpoints", cluster.endpoints[0]).status == 0
        cluster.kill("n1")
        cluster.exit_report("n1")  # only now have all its threads exited and freed its port
        host, _, port = cluster.endpoints[0].rpartition(":")

        # Start the node only after the command's first attempt has failed.
        with socket.create_server((host, int(port))) as nobody:
            nobody.settimeout(60)
            shell.begin("get", "a", "--endpoints", cluster.endpoints[0], "--timeout", "60")
            nobody.accept()[0].close()
        cluster.restart("n1")
        ended = shell.end()

    assert (ended.status, ended.out.strip(), ended.err) == (0, b"1", "")
