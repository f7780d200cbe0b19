"""Tests for the errors of the typed gRPC service, as a client sees them on a socket."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.in_flight import PortInFlight
from labrpc.grpc.server.kv import ERROR_TYPE, KV_SERVICE, CallerInfo, kv_service
from labrpc.limits import PortLimits
from shardkv import aio
from shardkv.grpc_api.service import TypedService
from shardkv.store.async_store import AsyncStore


class Anonymous:
    """Admits every caller."""

    def __init__(self, clerk: AsyncStore) -> None:
        self._clerk = clerk

    async def authorize(self, method: str, caller: CallerInfo) -> TypedService:
        return TypedService(lambda: self._clerk, lambda: None)  # type: ignore[arg-type, return-value]


def with_service(
    directory: Path, scenario: Callable[[AsyncStore, grpc.aio.Channel], Awaitable[None]]
) -> None:
    async def main() -> None:
        async with aio.open(directory / "store") as clerk:
            service = kv_service(Anonymous(clerk), PortInFlight(PortLimits()))
            server = grpc.aio.server(handlers=[service])
            port = server.add_insecure_port("127.0.0.1:0")
            await server.start()
            try:
                async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                    await scenario(clerk, channel)
            finally:
                await server.stop(None)

    asyncio.run(main())


async def error_of(channel: grpc.aio.Channel, request: Any, **metadata: str) -> tuple[str, str]:
    """Return the status code and the type of the error that a request gets."""
    method = request.DESCRIPTOR.name.removesuffix("Request")
    call: Any = channel.stream_stream(f"/{KV_SERVICE}/{method}")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        async for _ in call([request.SerializeToString()], metadata=[*metadata.items()]):
            pass
    trailers: Any = caught.value.trailing_metadata()
    return caught.value.code().name, trailers[ERROR_TYPE]


def test_errors_have_the_stable_type_of_the_http_api(tmp_path: Path) -> None:
    failed = "FAILED_PRECONDITION"
    absent = kv.Check(key=b"k", version=0)
    expected = [
        (kv.PutRequest(key=b"k", if_version=0), failed, "version-mismatch"),
        (kv.PutRequest(key=b"k", request_id="r"), failed, "idempotency-key-reused"),
        (kv.TransactRequest(checks=[absent]), failed, "check-failed"),
        (kv.AddRequest(key=b"k"), failed, "not-a-number"),
        (kv.GetFileRequest(key=b"k"), failed, "not-a-file"),
        (kv.PutFileRequest(key=b"k", if_version=99, last=True), failed, "version-mismatch"),
        (kv.GetFileRequest(key=b"absent"), "NOT_FOUND", "key-not-found"),
        (kv.DeleteRangeRequest(), "INVALID_ARGUMENT", "bad-request"),
    ]

    async def scenario(clerk: AsyncStore, channel: grpc.aio.Channel) -> None:
        await clerk.put("k", "text", idempotency_key="r")

        found = [(request, *await error_of(channel, request)) for request, _, _ in expected]

        assert found == expected

    with_service(tmp_path, scenario)


def test_a_write_with_a_safety_option_in_its_metadata_is_rejected(tmp_path: Path) -> None:
    async def scenario(clerk: AsyncStore, channel: grpc.aio.Channel) -> None:
        version = await clerk.put("k", "old")
        for request, key in (
            (kv.DeleteRangeRequest(prefix=b"k"), "dry_run"),
            (kv.DeleteRequest(key=b"k"), "if-match"),
            (kv.PutFileRequest(key=b"k", last=True), "x-idempotency-key"),
        ):
            error = await error_of(channel, request, **{key: "1"})

            assert error == ("INVALID_ARGUMENT", "bad-request")
        assert await clerk.get_row("k") == (b"old", version)

    with_service(tmp_path, scenario)
