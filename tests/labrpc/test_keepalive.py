"""Tests that keepalive distinguishes a dead machine from a peer that has only stopped reading."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from labrpc.grpc.keepalive import UnackedData, unacked_data
from labrpc.transport import Address
from tests.support.platforms import needs_linux
from tests.support.wire import client, run, server

MIB = 1024 * 1024
COMPUTES_SECONDS = 4.5
"""Longer than the keepalive timeout."""


@pytest.mark.parametrize(
    ("asked", "silent", "gone"),
    [
        pytest.param(4, 3.1, True, id="four packets were repeated in vain"),
        pytest.param(2, 3.0, True, id="two were"),
        pytest.param(1, 60.0, False, id="a busy partner is asked ever more seldom"),
        pytest.param(5, 1.0, False, id="a line that loses much, but not all"),
        pytest.param(0, 3.5, False, id="just sent, after a pause"),
    ],
)
def test_peer_is_dead_only_if_it_acknowledges_nothing(
    asked: int, silent: float, gone: bool
) -> None:
    assert UnackedData(asked, silent).is_peer_dead is gone


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        here = socket.create_connection(listening.getsockname())
        there, _ = listening.accept()
    with here, there:
        yield here, there


@needs_linux("TCP_INFO")
def test_unacked_data_is_read_from_the_kernel(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    here, there = ends
    here.send(b"read")
    assert there.recv(4) == b"read"
    assert unacked_data(here) is None

    here.setblocking(False)
    with pytest.raises(BlockingIOError):
        while True:
            here.send(bytes(MIB))  # the peer never reads it

    sent = unacked_data(here)
    assert sent is not None
    assert sent.silent_seconds < 2
    assert not sent.is_peer_dead


@pytest.mark.long
def test_client_with_a_blocked_loop_still_gets_all_responses() -> None:
    """The client's loop reads nothing for 4.5 s. If the node treated it as dead, calls that had
    been executed would end with an unknown outcome."""
    asked = threading.Event()
    where: list[Address] = []
    over = threading.Event()

    async def serve() -> None:
        async def large(_: bytes) -> bytes:
            asked.set()
            await asyncio.sleep(0.3)  # the client's loop is blocked by now
            return bytes(MIB)

        async with server(large=large) as node:
            where.append(node.address)
            while not over.is_set():  # noqa: ASYNC110 - of another thread
                await asyncio.sleep(0.02)

    async def ask() -> None:
        async with client() as me:
            calls = [
                asyncio.create_task(me.call(where[0], "large", b"", timeout=25)) for _ in range(14)
            ]
            while not asked.is_set():  # noqa: ASYNC110 - of another thread
                await asyncio.sleep(0.01)
            time.sleep(COMPUTES_SECONDS)  # noqa: ASYNC251 - that is the point
            assert await asyncio.gather(*calls) == [bytes(MIB)] * 14

    node = threading.Thread(target=lambda: asyncio.run(serve()))
    node.start()
    try:
        while not where:
            time.sleep(0.01)
        run(ask(), asyncio.new_event_loop)  # Its clock counts the computation.
    finally:
        over.set()
        node.join()


GONE = """
import asyncio, subprocess, sys, time
from labrpc.grpc.direct.direct import connect
from labrpc.grpc.direct.direct_port import DirectPort

def machine(state):
    subprocess.run(["ip", "link", "set", "lo", state], check=True)

async def main():
    machine("up")
    port = DirectPort(None)
    await port.open("127.0.0.1", 1)
    offer = port.offer("127.0.0.1:1", "127.0.0.1")
    here = await connect("127.0.0.1", offer.number, offer.key, None, 5)
    there = await asyncio.wait_for(offer.accepted, 5)
    if sys.argv[1] == "sends":
        here.send(b"x")
        assert await there.read() == b"x"
    machine("down")
    begun = time.monotonic()
    if sys.argv[1] == "sends":
        here.send(b"x")
    while not here.lost:
        await asyncio.sleep(0.01)
    print(time.monotonic() - begun)
    offer.close()
    await port.close()

asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root, and ip")
@pytest.mark.parametrize("does", ["sends", "is idle"])
def test_dead_machine_is_detected_within_about_three_seconds(does: str) -> None:
    done = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", GONE, does],
        capture_output=True, text=True, timeout=60, check=False, cwd=Path(__file__).parents[2],
    )  # fmt: skip
    if "unshare" in done.stderr:
        pytest.skip(done.stderr)

    assert 2 < float(done.stdout) < 5, done.stderr
