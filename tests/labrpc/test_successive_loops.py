"""Tests that a closed gRPC client leaves no event behind for a later event loop."""

import asyncio
import sys

import pytest

from tests.support.processes import ROOT
from tests.support.wire import CLUSTER, echo, run, server

pytestmark = [pytest.mark.slow, pytest.mark.retryable]

# On one CPU, grpcio's polling thread usually runs only after the loop has closed. The reference to
# each channel keeps grpcio's event queue alive between the loops, as a reference cycle would.
CLIENT = f"""
import os, sys
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])

import asyncio, grpc.aio
from labrpc.grpc.transport import GrpcTransport

channels = []

async def main():
    channels.append(grpc.aio.insecure_channel(sys.argv[1]))
    transport = GrpcTransport({CLUSTER!r}, "client")
    assert await transport.call(sys.argv[1], "echo", b"hello", timeout=30) == b"hello"
    await transport.close()

for _ in range(50):
    asyncio.run(main())
"""


def test_a_program_that_runs_several_event_loops_logs_no_errors():
    async def scenario():
        async with server(echo=echo) as peer:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", CLIENT, peer.address, cwd=ROOT, stderr=asyncio.subprocess.PIPE
            )
            _, errors = await process.communicate()
        assert (errors.decode(), process.returncode) == ("", 0)

    run(scenario())
