"""Tests that when two copies of a node's directory run at the same time, the later one exits."""

import asyncio
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.datadir.node_directory import NODES_FILE
from tests.support.processes import Cluster, free_base_port, run, running, wait_for

pytestmark = pytest.mark.long


def beside(cluster: Cluster, copy: Path) -> subprocess.Popen[bytes]:
    """Run a node from a copy of a directory, on different ports."""
    port = free_base_port(1)
    flags = [
        word
        for key, beside in (("client", 0), ("peer", 1), ("http", 2))
        for word in (f"--{key}", f"127.0.0.1:{port + beside}")
    ]
    return cluster.start_node(copy, *flags)


def test_second_instance_of_a_copied_node_exits(tmp_path: Path) -> None:
    """Otherwise both processes would vote as n3."""

    async def scenario(cluster: Cluster) -> None:
        node = cluster.nodes["n3"]
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as kv:
            await poller.wait_caught_up()
            await kv.put("k", "v")
            await asyncio.to_thread(
                wait_for,
                lambda: node.client in (node.data / NODES_FILE).read_text().split(),
                "n3 remembers where it is",
            )
            cluster.send("n3", signal.SIGTERM)
            await asyncio.to_thread(cluster.wait_ended, "n3")
            copies = [tmp_path / "n3-copy", tmp_path / "n3-blind"]
            for copy in copies:
                await asyncio.to_thread(shutil.copytree, node.data, copy)
            (copies[1] / NODES_FILE).unlink()
            await asyncio.to_thread(cluster.restart, "n3")
            await poller.wait_caught_up()

            for copy in copies:
                process = beside(cluster, copy)
                assert await asyncio.to_thread(process.wait, 60) == 5
                said = (cluster.directory / f"{copy.name}.err").read_text()
                assert f"node n3 is already running at {node.client} (process {node.pid})" in said
            took_part = (
                "running client=" in (copies[0] / "node.log").read_text().split("stopped")[-1]
            )
            assert not took_part, "the copy must be detected before it can vote"

            await poller.wait_caught_up()
            await kv.put("k", "w")

    with running(tmp_path) as cluster:
        run(scenario(cluster), 180)
