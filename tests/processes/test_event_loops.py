"""Tests for opening and closing the client in successive event loops."""

import subprocess
import sys

from tests.support.processes import Cluster, environment

PROGRAM = """
import asyncio, sys, shardkv.aio

async def main():
    async with shardkv.aio.connect(sys.argv[1]) as kv:
        await kv.put("event loops", "v")

for _ in range(12):
    asyncio.run(main())
"""


def test_a_closed_client_reports_nothing_to_the_next_event_loop(cluster: Cluster) -> None:
    command = [sys.executable, "-c", PROGRAM, ",".join(cluster.endpoints)]
    ended = subprocess.run(command, capture_output=True, env=environment(), timeout=60, check=False)

    assert (ended.returncode, ended.stderr) == (0, b"")
