"""Tests for commands that run several event loops, one after the other."""

import asyncio
import sys

import pytest

from shardkv.cli import request
from tests.support.processes import ROOT
from tests.support.wire import CLUSTER, echo, run, server

# On one CPU, grpcio's polling thread usually runs only after the loop has closed. The reference to
# each channel keeps grpcio's event queue alive between the loops, as a reference cycle would.
CLIENT = f"""
import os, sys
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])

import asyncio, grpc.aio
from labrpc.grpc import options
from labrpc.grpc.transport import GrpcTransport
from shardkv.cli.request import run

# This is also the connect timeout, which must outlast a stall.
options.CLIENT = tuple((dict(options.CLIENT) | {{"grpc.min_reconnect_backoff_ms": 20_000}}).items())
channels = []

async def main():
    channels.append(grpc.aio.insecure_channel(sys.argv[1]))
    transport = GrpcTransport({CLUSTER!r}, "client")
    assert await transport.call(sys.argv[1], "echo", b"hello", timeout=30) == b"hello"
    await transport.close()

for _ in range(50):
    run(main())
"""


@pytest.mark.long
@pytest.mark.retryable
def test_late_grpc_events_print_no_traceback():
    async def scenario():
        async with server(echo=echo) as peer:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", CLIENT, peer.address, cwd=ROOT, stderr=asyncio.subprocess.PIPE
            )
            _, errors = await process.communicate()
        assert (errors.decode(), process.returncode) == ("", 0)

    run(scenario())


def test_errors_in_other_callbacks_are_logged(caplog):
    closed = asyncio.new_event_loop()
    closed.close()

    async def work():
        asyncio.get_running_loop().call_soon(closed.call_soon, print)
        await asyncio.sleep(0)

    request.run(work())

    assert "RuntimeError: Event loop is closed" in caplog.text
