"""Tests that limit the client's imports, which dominate a short-lived client's CPU time."""

import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from tests.support.processes import Cluster, environment

LIBRARY = """
import shardkv
with shardkv.connect(sys.argv[1]) as kv:
    kv.put("imports/library", "1")
    assert kv.get("imports/library") == b"1"
"""
ASYNCIO = """
import asyncio, shardkv
async def main():
    async with shardkv.aio.connect(sys.argv[1]) as kv:
        await kv.put("imports/asyncio", "1")
        assert await kv.get("imports/asyncio") == b"1"
asyncio.run(main())
"""
COMMANDS = """
from shardkv.cli.main import run
assert run(["put", "imports/cli", "1", "--endpoints", sys.argv[1]]) == 0
assert run(["get", "imports/cli", "--endpoints", sys.argv[1]]) == 0
"""
# A client that waits for half a second, as on a busy machine, loads the diagnostics.
# The imitation of macOS has already imported `shutil`.
BEGIN = """
import sys
sys.modules.pop("shutil", None)
import shardkv.diagnosis.missing_nodes as w; w.GRACE_SECONDS = 60
"""
END = "print('', *sys.modules, sep='\\n')"

UNWANTED = (
    *("grpc", "ruamel", "rich", "difflib", "statistics", "importlib.resources"),
    *("shutil", "tempfile"),
    *("plyvel", "plyvel_next"),
    *("raft.core", "raft.disk", "labrpc.grpc.server.server", "labrpc.grpc.server.kv"),
    *("shardkv.node", "shardkv.group.server", "shardkv.group.statemachine", "shardkv.redis"),
    *("shardkv.settings.table", "shardkv.protocol.admin", "shardkv.diagnosis.survey"),
)


@pytest.mark.parametrize("program", [LIBRARY, ASYNCIO, COMMANDS], ids=["sync", "asyncio", "cli"])
def test_a_put_and_a_get_load_only_what_they_need(cluster: Cluster, program: str) -> None:
    command = [sys.executable, "-c", BEGIN + program + END, ",".join(cluster.endpoints)]

    modules = subprocess.check_output(command, env=environment(), text=True, timeout=60).split()

    assert "shardkv.store.async_store" in modules
    assert [name for name in UNWANTED if name in modules] == []


def modules_of_a_get(store: Path, *, shared: bool) -> list[str]:
    program = f"import sys, shardkv\nwith shardkv.open(sys.argv[1], shared={shared}) as kv: "
    command = [sys.executable, "-c", f"{program}kv.get('key')\n{END}", str(store)]
    return subprocess.check_output(command, env=environment(), text=True, timeout=60).split()


@pytest.mark.long
def test_an_embedded_get_loads_only_what_it_needs(tmp_path: Path) -> None:
    shardkv.open(tmp_path).close()
    unwanted = (
        *("grpc", "google.protobuf", "ruamel", "rich", "difflib", "labrpc.grpc.transport"),
        *("shardkv.node.hinted_handoff", "shardkv.datadir.cluster_file", "shardkv.redis"),
    )

    modules = modules_of_a_get(tmp_path, shared=False)

    assert "shardkv.embedded.single_node" in modules
    assert [name for name in unwanted if name in modules] == []


@pytest.mark.long
def test_a_shared_get_loads_only_what_it_needs(tmp_path: Path) -> None:
    needed = ("raft.disk", "shardkv.node")  # These packages hold its locks and client.
    unwanted = [*(name for name in UNWANTED if name not in needed), "raft.disk.leveldb"]

    with shardkv.open(tmp_path, shared=True):
        modules = modules_of_a_get(tmp_path, shared=True)
    shardkv.wait_until_closed(tmp_path)

    assert "shardkv.embedded.shared.client" in modules
    assert [name for name in unwanted if name in modules] == []
