"""Tests that calls to a process's own port need no connection and behave like remote calls."""

import asyncio

import pytest

from labrpc.errors import Refused, RpcError
from labrpc.grpc.local import LocalFirstTransport
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import PortLimits
from labrpc.transport import Address
from tests.support.steady_loop import run_steadily

CLUSTER = bytes(16)


async def handler(body: bytes) -> bytes:
    if body == b"refuse":
        raise Refused("FAILED_PRECONDITION", "not now")
    if body == b"fail":
        raise TimeoutError("a secret")
    if body == b"abandoned":  # The handler waits for a task that a stopping replica cancels.
        shared = asyncio.create_task(asyncio.sleep(1))
        shared.cancel()
        await asyncio.shield(shared)
    if body == b"hang":
        await asyncio.sleep(1)
    return body


async def outcome(call) -> object:
    try:
        return await call
    except Refused as refusal:
        assert "secret" not in refusal.message
        return refusal.code
    except RpcError as error:
        return type(error).__name__


@pytest.mark.parametrize("is_local", [True, False], ids=["local", "remote"])
def test_local_and_remote_calls_have_the_same_outcomes(is_local: bool) -> None:
    async def main() -> None:
        limits = PortLimits(node_operations_max=1)
        port = GrpcTransport(
            CLUSTER, "n1", address=Address("127.0.0.1:0"), limits=limits, close_grace_seconds=0
        )
        port.serve("m", handler)
        address = await port.start()
        remote = GrpcTransport(CLUSTER, "n1")
        caller = LocalFirstTransport(remote, port.server, ["m"] if is_local else [])
        if is_local:
            await remote.close()  # Any call through it would fail.

        def call(body: bytes, timeout: float = 30.0):
            return outcome(caller.call(address, "m", body, timeout=timeout))

        try:
            assert await call(b"echo") == b"echo"
            assert await call(b"refuse") == "FAILED_PRECONDITION"
            assert await call(b"fail") == "INTERNAL"
            assert await call(b"abandoned") == "INTERNAL"
            assert await call(b"echo", 0) == "Unreachable"
            assert port.server.in_flight.operations == 0
            # Local calls may also use the reserve, which is one call here.
            hanging = [call(b"hang", 0.3) for _ in range(1 + is_local)]
            crowd = await asyncio.gather(*hanging, call(b"echo"))
            assert crowd == ["Unknown"] * len(hanging) + ["RESOURCE_EXHAUSTED"]
            port.server.in_flight.close()
            assert await call(b"echo") == "Unreachable"
        finally:
            await caller.close()
            await port.close()

    run_steadily(main())


def test_cancelling_the_caller_cancels_a_local_call() -> None:
    async def main() -> None:
        port = GrpcTransport(CLUSTER, "n1", address=Address("127.0.0.1:0"), close_grace_seconds=0)
        port.serve("m", handler)
        address = await port.start()
        caller = LocalFirstTransport(port, port.server, ["m"])
        try:
            call = asyncio.create_task(caller.call(address, "m", b"hang", timeout=30))
            await asyncio.sleep(0)
            assert port.server.in_flight.operations == 1
            call.cancel()
            await asyncio.wait([call])
            assert call.cancelled()
            assert port.server.in_flight.operations == 0
        finally:
            await caller.close()

    run_steadily(main())
