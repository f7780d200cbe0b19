"""Tests for code that inspects a transport's socket just after the socket has been closed."""

import asyncio
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from labrpc.grpc.direct.direct import DirectConnection


class Closed(asyncio.Transport):
    """A transport whose socket is closed, before `connection_lost` is called."""

    def write(self, data: Any) -> None:
        pass


@pytest.fixture(params=["none", "closed"])
def transport(request: pytest.FixtureRequest) -> Iterator[Closed]:
    with socket.socket() as closed:
        pass
    yield Closed({"socket": None if request.param == "none" else closed})


def test_a_direct_connection_survives_the_loss_of_its_socket(transport: Closed) -> None:
    async def scenario() -> None:
        opened: list[DirectConnection] = []
        connection = DirectConnection(opened.append)
        connection.connection_made(transport)
        connection._check_peer_alive()

        assert opened == [connection]
        assert connection._check_timer is None, "there is nothing left to watch"

    asyncio.run(scenario())
