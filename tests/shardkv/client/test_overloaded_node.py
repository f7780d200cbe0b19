"""Tests for a client that connects to a node at its connection limit."""

import asyncio
from random import Random

import pytest

from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import CLIENT, PortLimits
from shardctrler.client import ControllerClient
from shardkv.errors import Unavailable
from shardkv.store.async_store import AsyncStore
from tests.support.wire import CLUSTER, SOON, echo, run, server


def test_client_over_connection_limit_gets_error_naming_the_limit() -> None:
    async def scenario() -> None:
        limits = PortLimits(connections_max=1, reserved_connections=4)
        async with server(limits=limits, echo=echo) as node:
            first, second = (GrpcTransport(CLUSTER, CLIENT) for _ in range(2))
            await first.call(node.address, "echo", b"", timeout=SOON)
            controller = ControllerClient(second, [node.address], Random(1))
            clerk = AsyncStore(second, controller, rng=Random(1))

            with pytest.raises(Unavailable, match="its limit of 1 clients"):
                await clerk.put("a", "1", timeout=1)

            await clerk.close()
            await controller.close()
            await asyncio.gather(first.close(), second.close())

    run(scenario())
