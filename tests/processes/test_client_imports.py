"""Tests that limit the client's imports, which dominate a short-lived client's CPU time."""

import subprocess
import sys

import pytest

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
BEGIN = "import sys, shardkv.diagnosis.missing_nodes as w; w.GRACE_SECONDS = 60\n"
END = "print('', *sys.modules, sep='\\n')"

UNWANTED = (
    *("grpc", "ruamel", "rich", "difflib", "statistics", "importlib.resources"),
    *("plyvel", "plyvel_next"),
    *("raft.core", "raft.disk", "labrpc.grpc.server.server", "labrpc.grpc.server.kv"),
    *("shardkv.node", "shardkv.group.server", "shardkv.group.statemachine", "shardkv.redis"),
    *("shardkv.settings.table", "shardkv.protocol.admin", "shardkv.diagnosis.survey"),
)


@pytest.mark.smoke
@pytest.mark.parametrize("program", [LIBRARY, ASYNCIO, COMMANDS], ids=["sync", "asyncio", "cli"])
def test_a_put_and_a_get_load_only_what_they_need(cluster: Cluster, program: str) -> None:
    command = [sys.executable, "-c", BEGIN + program + END, ",".join(cluster.endpoints)]

    modules = subprocess.check_output(command, env=environment(), text=True, timeout=60).split()

    assert "shardkv.client.clerk" in modules
    assert [name for name in UNWANTED if name in modules] == []
