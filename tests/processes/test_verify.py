"""Tests for `shardkv ctl verify` on real nodes, one of which has a divergent row."""

import asyncio
import json
import re
import shlex
import signal
from pathlib import Path

import pytest

from labrpc.grpc.transport import GrpcTransport
from raft.disk.data_store import ReplicaData
from raft.types import GroupId
from shardkv import aio
from shardkv.datadir import node_directory
from shardkv.diagnosis.survey import call_all
from shardkv.group.statemachine.rows import DATA, DATA_KEY_BYTES, GENERATIONS, parse_prefix
from shardkv.protocol.monitoring import DETAILS, NodeDetails
from tests.support.processes import Cluster, run, running, wait_for

pytestmark = pytest.mark.long

SETTINGS = {"SHARDKV_RAFT_LOG_BYTES_MAX": "65536", "SHARDKV_HEAL": "false"}
"""Settings that compact the logs early, so that the state is in the tables."""


async def alter(directory: Path, gid: GroupId) -> int:
    """Change one client value in the tables of a stopped node, and return its shard."""
    opened = await node_directory.open_databases(directory, node_directory.identity(directory))
    try:
        data = ReplicaData(opened.data_disk, gid)
        for key, row in data.range(*GENERATIONS):
            if key[DATA_KEY_BYTES - 1 : DATA_KEY_BYTES] == DATA:
                data.commit([(key, row[:-1] + b"?")], data.applied, None)
                await data.flush()
                return int(parse_prefix(key)[0])
        raise AssertionError("the tables hold no key yet")
    finally:
        await opened.close()


def verified(cluster: Cluster, status: int, *words: str) -> str:
    ended = cluster.cli("ctl", "verify", *words)
    assert ended.status == status, ended
    return ended.out.decode()


def test_verify_finds_a_divergent_replica_and_its_suggested_fix_works(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, aio.connect(cluster.endpoints) as kv:
            await poller.wait_caught_up()
            for number in range(60):
                await kv.put(f"k{number}", "x" * 10_000)
            report = await asyncio.to_thread(verified, cluster, 0)
            assert "the controller (group 0): identical on n1, n2, n3 at entry " in report
            assert "group 1: 8 shards identical on " in report

            status = await asyncio.to_thread(cluster.cli, "status", "--json")
            assert json.loads(status.out)["differences"] == []
            transport = GrpcTransport(cluster.cluster, "test")
            clients = [node.client for node in cluster.nodes.values()]
            found = await call_all(transport, clients, DETAILS, NodeDetails)
            await transport.close()
            assert [one.alarms for one in found.values()] == [()] * 3

            cluster.send("n2", signal.SIGTERM)
            await asyncio.to_thread(cluster.wait_ended, "n2")
            shard = await alter(cluster.nodes["n2"].data, GroupId(1))
            partly = await asyncio.to_thread(verified, cluster, 3, "1")
            assert "group 1: n2 not compared: the node is not responding" in partly
            await asyncio.to_thread(cluster.restart, "n2")
            await poller.wait_caught_up()

            report = await asyncio.to_thread(verified, cluster, 1)
            assert "group 1: n2 differs from n1, n3 at entry " in report
            assert f" in shard {shard}; replace it: `" in report
            found = json.loads(await asyncio.to_thread(verified, cluster, 1, "1", "--json"))
            assert not found["alike"]
            assert found["groups"][0]["differs"] == {"n2": [shard]}

            (remedy,) = re.findall("`(.*)`", report)
            for command in remedy.split(" && "):
                program, *words = shlex.split(command)
                assert program == "shardkv"
                ended = await asyncio.to_thread(cluster.cli, *words)
                assert ended.status == 0, ended
            await poller.wait_caught_up()
            await asyncio.to_thread(
                wait_for, lambda: cluster.cli("ctl", "verify").status == 0, "all alike"
            )

    with running(tmp_path, settings=SETTINGS) as cluster:
        run(scenario(cluster), 180)
