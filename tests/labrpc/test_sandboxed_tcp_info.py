"""Tests that every reader of `tcp_info` takes a sandbox's substitute for no information."""

import asyncio
import errno
import math
import socket
from collections.abc import Iterator

import pytest

from labrpc.grpc.client.liveness import is_unreachable
from labrpc.grpc.keepalive import quiet_seconds, unacked_data
from labrpc.system.accepting import has_peer_left
from tests.support.platforms import needs_linux

pytestmark = needs_linux("TCP_INFO")


@pytest.fixture(params=["zeroed", "state only", "denied", "unsupported"])
def connection(request: pytest.FixtureRequest, monkeypatch) -> Iterator[socket.socket]:
    def getsockopt(_, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO)
        if request.param == "denied":
            raise OSError(errno.EPERM, "denied")
        if request.param == "unsupported":
            raise OSError(errno.ENOPROTOOPT, "unsupported")
        return bytes([request.param == "state only"]).ljust(size, b"\0")

    monkeypatch.setattr(socket.socket, "getsockopt", getsockopt)
    with socket.socket() as connection:
        yield connection


def test_an_idle_connection_can_be_closed(connection: socket.socket) -> None:
    assert quiet_seconds(connection) == math.inf
    assert unacked_data(connection) is None


def test_a_waiting_connection_is_not_dropped(connection: socket.socket) -> None:
    assert not has_peer_left(connection)


@pytest.mark.long
def test_a_peer_is_not_reported_unreachable(connection: socket.socket) -> None:
    async def descriptors() -> list[int]:
        return [connection.fileno()]

    assert not asyncio.run(is_unreachable(descriptors, lambda: None))
