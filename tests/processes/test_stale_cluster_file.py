"""Tests that a project's files never lead to another cluster that now uses its ports."""

import asyncio
import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

import shardkv
from shardkv.cli.main import run
from shardkv.datadir import cluster_file, node_directory
from tests.support.ports import free_port
from tests.support.processes import PROGRAM, environment

pytestmark = pytest.mark.long

OTHER_ID = bytes(range(16))


@pytest.fixture(autouse=True)
def empty_project(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def write_cluster_file(cluster, cluster_id=None):
    file = cluster_file.read(cluster.directory / "data" / cluster_file.NAME)
    replace(file, cluster=cluster_id.hex() if cluster_id else file.cluster).write(Path("data"))


def write_node_directory(cluster, cluster_id=None, node="n1"):
    cluster_id = cluster_id or node_directory.identity(cluster.directory / "data/n1").cluster
    settings = {"node": node, "client": cluster.endpoints[0]}
    node_directory.create(Path("data", node), cluster=cluster_id, settings=settings)


SOURCES = pytest.mark.parametrize("write", [write_cluster_file, write_node_directory])


async def get_with_asyncio(**options):
    async with shardkv.aio.connect(**options) as kv:
        return await kv.get("stale/k")


def get(**options):
    with shardkv.connect(**options) as kv:
        return kv.get("stale/k")


@SOURCES
@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize("read", [get, lambda **options: asyncio.run(get_with_asyncio(**options))])
def test_a_program_reaches_only_the_recorded_cluster(cluster, write, read, lazy):
    write(cluster, OTHER_ID)
    with pytest.raises(shardkv.ClusterMismatch, match=r"not the cluster of \S*data/"):
        read(lazy=lazy)
    assert read(endpoints=cluster.endpoints) is None

    shutil.rmtree("data")
    Path("data").mkdir()
    write(cluster)
    assert read(lazy=lazy) is None


@SOURCES
@pytest.mark.parametrize(
    "line",
    [
        *("delete --prefix stale/", "status", "ctl growth off", "backup ./copy", "whoami"),
        *("lock stale -- true", "bench --processes 2", "user list"),
    ],
)
def test_a_command_refuses_another_cluster(cluster, write, line, capfd):
    write(cluster, OTHER_ID)

    assert run(line.split()) == 1
    assert "not the cluster of" in capfd.readouterr().err


def test_a_redis_gateway_refuses_another_cluster(cluster):
    write_cluster_file(cluster, OTHER_ID)
    command = [*PROGRAM, "redis", "--listen", f"127.0.0.1:{free_port()}"]

    ended = subprocess.run(command, capture_output=True, env=environment(), timeout=20, check=False)

    assert ended.returncode == 1 and b"not the cluster of" in ended.stderr


def test_acting_as_a_node_refuses_another_cluster(cluster, capfd):
    write_node_directory(cluster, OTHER_ID)

    assert run(["user", "list", "--as-node", "data/n1"]) == 1
    assert "not the cluster of data/n1" in capfd.readouterr().err


def test_a_damaged_node_directory_does_not_hide_its_neighbor(cluster):
    write_node_directory(cluster)
    for name in node_directory.PROMISES:
        Path("data/n1", name).write_bytes(b"")
    with pytest.raises(shardkv.ClusterMismatch, match="cannot be read"):
        get()

    write_node_directory(cluster, node="n2")
    assert get() is None
