"""Fixtures for the tests of real sockets."""

from typing import Any

import pytest
import uvloop

from labrpc.grpc.client import dialer
from labrpc.grpc.direct.direct import DirectConnection, connect
from tests.support.seeds import some
from tests.support.wire import run


@pytest.fixture(params=some([None, uvloop.new_event_loop]), ids=["asyncio", "uvloop"])
def go(request: pytest.FixtureRequest):
    """Return a function that runs a scenario, on asyncio's event loop or on uvloop."""
    return lambda scenario: run(scenario, request.param)


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the ports to which direct connections were made."""
    ports: list[int] = []

    async def counted(host: str, port: int, *more: Any, **options: Any) -> DirectConnection:
        connection = await connect(host, port, *more, **options)
        ports.append(port)
        return connection

    monkeypatch.setattr(dialer, "connect", counted)
    return ports
