"""Tests for the public gRPC services: health, reflection and the typed service."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest
from grpc_reflection.v1alpha import reflection_pb2

from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server import kv as typed
from labrpc.grpc.server.in_flight import PortInFlight
from labrpc.grpc.server.kv import DEADLINE_MARGIN_SECONDS, KV_SERVICE, kv_service
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import STREAMS_PER_CONNECTION_MAX, UNARY_SECONDS_MAX, PortLimits
from tests.support.grpc_services import Shelf, Stub, health
from tests.support.wire import CLUSTER, LOOPBACK, SOON, run, server, until


@asynccontextmanager
async def store(limits: PortLimits | None = None) -> AsyncIterator[tuple[Shelf, Stub]]:
    shelf = Shelf()
    transport = GrpcTransport(
        CLUSTER, "n1", address=LOOPBACK, limits=limits, close_grace_seconds=0.2
    )
    transport.serve_kv(shelf)
    try:
        async with grpc.aio.insecure_channel(await transport.start()) as channel:
            yield shelf, Stub(channel)
    finally:
        await transport.close()


@pytest.mark.parametrize("way", ["PutFile", "GetFile"])
def test_a_stream_without_progress_ends(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that neither sends nor receives occupies a slot that others are waiting for."""
    monkeypatch.setattr(typed, "STREAM_IDLE_SECONDS", 0.2)
    monkeypatch.setattr(typed, "STREAM_RATE_MIN", 1 << 30)
    ended: list[str] = []

    class Files(Shelf):
        async def put_file(self, requests: AsyncIterator[kv.PutFileRequest]) -> kv.PutFileReply:
            try:
                return kv.PutFileReply(size=len([request async for request in requests]))
            finally:
                ended.append("PutFile")

        async def get_file(self, request: kv.GetFileRequest) -> AsyncIterator[kv.GetFileReply]:
            try:
                while True:
                    yield kv.GetFileReply(data=bytes(512 * 1024))
            finally:
                ended.append("GetFile")

    async def scenario() -> None:
        transport = GrpcTransport(CLUSTER, "n1", address=LOOPBACK, close_grace_seconds=0.2)
        transport.serve_kv(Files())
        async with grpc.aio.insecure_channel(await transport.start()) as channel:
            name = f"/shardkv.v1.Kv/{way}"
            call: Any = (
                channel.stream_unary(name)()
                if way == "PutFile"
                else channel.unary_stream(name)(b"")
            )
            if way == "PutFile":
                await call.write(b"")
            await until(lambda: ended == [way])
            with pytest.raises(
                grpc.aio.AioRpcError, match=r"the client (sent no data|read nothing)"
            ):
                if way == "PutFile":
                    await call
                while True:
                    await call.read()
        await transport.close()

    run(scenario())


def test_each_operation_reaches_its_handler() -> None:
    async def scenario() -> None:
        async with store() as (_, ask):
            assert await ask(kv.GetRequest(key=b"k"), kv.GetReply) == kv.GetReply()
            put = kv.PutRequest(key=b"k", value=b"a", if_version=0)
            assert await ask(put, kv.PutReply) == kv.PutReply(version=1)
            append = kv.AppendRequest(key=b"k", value=b"b")
            assert await ask(append, kv.AppendReply) == kv.AppendReply(version=2)
            assert await ask(kv.GetRequest(key=b"k"), kv.GetReply) == kv.GetReply(
                found=True, value=b"ab", version=2
            )
            two = [kv.BatchOperation(key=key, put=b"v") for key in (b"k", b"l")]
            batch = await ask(kv.BatchRequest(operations=two), kv.BatchReply)
            assert batch == kv.BatchReply(versions=[3, 1])
            assert await ask(kv.DeleteRequest(key=b"k"), kv.DeleteReply) == kv.DeleteReply()
            assert not (await ask(kv.GetRequest(key=b"k"), kv.GetReply)).found
            assert (await ask(kv.StatusRequest(), kv.StatusReply)).node == "n1"

    run(scenario())


@pytest.mark.parametrize(
    ("failure", "code", "text"),
    [
        (Refused("ABORTED", "moved"), "ABORTED", "moved"),
        (Refused("NO_SUCH_CODE", "odd"), "UNKNOWN", "odd"),
        (Unreachable("no leader"), "UNAVAILABLE", "no leader"),
        (Unknown("no answer"), "DEADLINE_EXCEEDED", "outcome unknown: no answer"),
        (ValueError("hunter2"), "INTERNAL", "internal error; search the server's log for "),
    ],
)
def test_each_failure_has_its_status(failure: Exception, code: str, text: str) -> None:
    async def scenario() -> None:
        async with store() as (shelf, ask):
            shelf.failure = failure
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await ask(kv.GetRequest(key=b"k"), kv.GetReply)

            assert caught.value.code().name == code
            assert (caught.value.details() or "").startswith(text)
            assert "hunter2" not in (caught.value.details() or "")

    run(scenario())


def test_the_clients_deadline_reaches_the_handler() -> None:
    async def scenario() -> None:
        async with store() as (shelf, ask):
            await ask(kv.GetRequest(key=b"k"), kv.GetReply, timeout=7.0)
            await ask(kv.GetRequest(key=b"k"), kv.GetReply, timeout=None)
            await ask(kv.GetRequest(key=b"k"), kv.GetReply, timeout=3600)

            assert 5 < shelf.timeouts[0] <= 7.0  # gRPC rounds
            most = UNARY_SECONDS_MAX - DEADLINE_MARGIN_SECONDS  # leaves time to report the outcome
            assert shelf.timeouts[1:] == pytest.approx([most, most], abs=1)
            assert max(shelf.timeouts) <= most

    run(scenario())


class Late:
    """The context of a call whose deadline passed in transit."""

    code: grpc.StatusCode | None = None

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50000"

    def time_remaining(self) -> float:
        return 0.0  # gRPC's value for an expired deadline; None means no deadline

    async def abort(self, code: grpc.StatusCode, details: str, metadata: object) -> None:
        self.code = code
        raise grpc.aio.AbortError


def test_a_call_whose_deadline_has_passed_is_not_begun() -> None:
    """An expired deadline must not be treated as missing, which would give an abandoned write
    another 30 s."""

    async def scenario() -> None:
        shelf, context = Shelf(), Late()
        service: Any = kv_service(shelf, PortInFlight(PortLimits()))
        put = service.service(SimpleNamespace(method=f"/{KV_SERVICE}/Put")).unary_unary

        with pytest.raises(grpc.aio.AbortError):
            await put(kv.PutRequest(key=b"k", value=b"v").SerializeToString(), context)

        assert context.code is grpc.StatusCode.DEADLINE_EXCEEDED
        assert not shelf.begun

    run(scenario())


def test_write_completes_after_its_client_cancels() -> None:
    async def scenario() -> None:
        async with store() as (shelf, ask):
            shelf.hold.clear()
            request = kv.PutRequest(key=b"k", value=b"v")
            call = asyncio.create_task(ask(request, kv.PutReply))
            await until(lambda: shelf.begun)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call

            shelf.hold.set()
            await until(lambda: shelf.rows == {b"k": (b"v", 1)})

    run(scenario())


def test_operations_over_the_bound_of_the_node_are_refused() -> None:
    async def scenario() -> None:
        async with store(PortLimits(node_operations_max=1)) as (shelf, ask):
            shelf.hold.clear()
            first = asyncio.create_task(ask(kv.GetRequest(key=b"k"), kv.GetReply))
            await until(lambda: shelf.begun)

            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await ask(kv.GetRequest(key=b"k"), kv.GetReply)

            assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            shelf.hold.set()
            assert await first == kv.GetReply()

    run(scenario())


@pytest.mark.long
def test_more_calls_than_a_connection_has_streams_wait_their_turn() -> None:
    async def scenario() -> None:
        async with store() as (shelf, ask):

            async def client() -> None:
                for _ in range(10):
                    await ask(kv.GetRequest(key=b"k"), kv.GetReply, timeout=30.0)

            await asyncio.gather(*[client() for _ in range(3 * STREAMS_PER_CONNECTION_MAX)])

            assert shelf.ended == 30 * STREAMS_PER_CONNECTION_MAX

    run(scenario())


def test_a_broken_message_is_refused() -> None:
    async def scenario() -> None:
        async with store() as (_, ask):
            method: Any = ask._channel.unary_unary("/shardkv.v1.Kv/Get")
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await method(b"\xff\xff\xff", timeout=SOON)

            assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT

    run(scenario())


WIRE_SERVICES = [
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
    "labrpc.v1.Calls",
    "labrpc.v1.Channels",
]


def test_health_of_every_served_service_follows_the_port() -> None:
    async def scenario() -> None:
        transport = GrpcTransport(CLUSTER, "n1", address=LOOPBACK)
        await transport.server.set_serving(False)
        transport.serve_kv(Shelf())
        names = ["", KV_SERVICE, *WIRE_SERVICES]
        async with grpc.aio.insecure_channel(await transport.start()) as channel:
            assert {await health(channel, name) for name in names} == {"NOT_SERVING"}

            await transport.server.set_serving(True)
            assert {await health(channel, name) for name in names} == {"SERVING"}
        await transport.close()

    run(scenario())


def test_health_does_not_know_a_service_that_the_port_lacks() -> None:
    async def scenario() -> None:
        async with server() as peer, grpc.aio.insecure_channel(peer.address) as channel:
            assert await health(channel) == "SERVING"
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await health(channel, KV_SERVICE)

            assert caught.value.code() is grpc.StatusCode.NOT_FOUND

    run(scenario())


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
def test_reflection_lists_the_services_and_describes_them(version: str) -> None:
    async def scenario() -> None:
        async with store() as (_, ask):
            stream: Any = ask._channel.stream_stream(
                f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
                lambda request: request.SerializeToString(),
                reflection_pb2.ServerReflectionResponse.FromString,
            )(timeout=SOON)

            await stream.write(reflection_pb2.ServerReflectionRequest(list_services=""))
            listed = sorted(s.name for s in (await stream.read()).list_services_response.service)
            described = {}
            for name in listed:
                await stream.write(
                    reflection_pb2.ServerReflectionRequest(file_containing_symbol=name)
                )
                reply = await stream.read()
                described[name] = reply.file_descriptor_response.file_descriptor_proto
            await stream.done_writing()

            assert listed == [*WIRE_SERVICES, KV_SERVICE]
            assert all(described.values())
            assert kv.DESCRIPTOR.serialized_pb in described[KV_SERVICE]

    run(scenario())
