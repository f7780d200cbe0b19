"""Tests that `BatchingServer` behaves like `grpc.aio.Server`, and that it batches calls."""

import asyncio
import re
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import grpc.aio
import pytest

from labrpc.grpc.server.batching_server import BatchingServer
from labrpc.grpc.server.completion_queue import EVENTS_PER_TURN_MAX
from labrpc.grpc.transport import GrpcTransport
from tests.support.grpc_services import Shelf
from tests.support.wire import CLUSTER, LOOPBACK, SOON, run, until

METHOD = "/test.Service/Method"
Code = grpc.StatusCode
both_servers = pytest.mark.parametrize("create", [BatchingServer, grpc.aio.server])
unary = grpc.unary_unary_rpc_method_handler
streaming = grpc.stream_stream_rpc_method_handler


@asynccontextmanager
async def serving(create, handler, calls_max=1000):
    server = create(options=(("grpc.so_reuseport", 0),), maximum_concurrent_rpcs=calls_max)
    service = grpc.method_handlers_generic_handler("test.Service", {"Method": handler})
    server.add_generic_rpc_handlers((service,))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield server, channel
    finally:
        if await server.wait_for_termination(0.001):
            await server.stop(None)


async def failure(call):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    return raised.value


async def echo(request, context):
    return request


def event_threads():
    return [thread for thread in threading.enumerate() if thread.name == "grpc-events"]


@both_servers
def test_context_describes_the_call(create):
    seen = []

    async def handler(request, context):
        metadata = dict(context.invocation_metadata())
        seen.append((metadata["color"], metadata["raw-bin"], context.time_remaining()))
        assert context.peer().startswith("ipv4:127.0.0.1:")
        assert "x509_subject_alternative_name" not in context.auth_context()
        return request

    async def scenario():
        async with serving(create, unary(handler)) as (_, channel):
            call, metadata = channel.unary_unary(METHOD), (("color", "red"), ("raw-bin", b"\xff"))
            assert await call(b"", metadata=metadata) == b""
            assert await call(b"x" * 2**21, metadata=metadata, timeout=1000) == b"x" * 2**21

    run(scenario())
    assert seen == [("red", b"\xff", None), ("red", b"\xff", pytest.approx(1000, abs=60))]


@both_servers
def test_abort_sends_code_details_and_trailing_metadata(create):
    async def handler(request, context):
        await context.abort(Code.NOT_FOUND, "no such key: é", (("reason", "absent"),))
        pytest.fail("abort returned")

    async def scenario():
        async with serving(create, unary(handler)) as (_, channel):
            error = await failure(channel.unary_unary(METHOD)(b""))
            assert (error.code(), error.details()) == (Code.NOT_FOUND, "no such key: é")
            assert error.trailing_metadata()["reason"] == "absent"

    run(scenario())


@both_servers
def test_unknown_method_is_unimplemented(create):
    async def scenario():
        async with serving(create, unary(echo)) as (_, channel):
            error = await failure(channel.unary_unary("/test.Service/Other")(b""))
            assert error.code() is Code.UNIMPLEMENTED

    run(scenario())


@both_servers
def test_stream_delivers_messages_in_order_and_then_eof(create):
    async def handler(requests, context):
        while (request := await context.read()) is not grpc.aio.EOF:
            await context.write(request)
        await context.write(b"end")

    async def scenario():
        sent = [b"", *(b"%d" % number for number in range(50))]
        async with serving(create, streaming(handler)) as (_, channel):
            call = channel.stream_stream(METHOD)(iter(sent))
            assert [response async for response in call] == [*sent, b"end"]
            assert await call.code() is Code.OK

    run(scenario())


@both_servers
@pytest.mark.parametrize("blocked_in", ["write", "other work"])
def test_streaming_handler_is_cancelled_with_its_call(create, blocked_in):
    ended = []

    async def handler(requests, context):
        try:
            await context.write(b"first")
            while blocked_in == "write":
                await context.write(bytes(2**20))
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    async def scenario():
        async with serving(create, streaming(handler)) as (_, channel):
            call = channel.stream_stream(METHOD)()
            assert await call.read() == b"first"
            call.cancel()
            await until(lambda: ended == [True])

    run(scenario())


@both_servers
def test_stop_lets_a_call_finish_within_the_grace_period(create):
    async def scenario():
        started, proceed = asyncio.Event(), asyncio.Event()

        async def handler(request, context):
            started.set()
            await proceed.wait()
            return b"done"

        async with serving(create, unary(handler)) as (server, channel):
            call = channel.unary_unary(METHOD)(b"")
            await started.wait()
            stopping = asyncio.create_task(server.stop(SOON))
            await asyncio.sleep(0)
            proceed.set()
            assert await call == b"done"
            await stopping

    run(scenario())


@pytest.mark.parametrize("kind", [unary, streaming])
def test_stop_cancels_remaining_handlers_and_ends_its_thread(kind):
    started, ended = [], []

    async def handler(request, context):
        started.append(True)
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(True)

    async def scenario():
        async with serving(BatchingServer, kind(handler)) as (server, channel):
            calls = [channel.unary_unary(METHOD)(b"") for _ in range(20)]
            await until(lambda: len(started) == 20)
            await server.stop(0)
            assert len(ended) == 20
            errors = [await failure(call) for call in calls]
            assert {error.code() for error in errors} <= {Code.UNAVAILABLE, Code.CANCELLED}

    before = event_threads()
    run(scenario())
    assert event_threads() == before


@pytest.mark.long_except("10")
@pytest.mark.parametrize("answered", [1, 10, 100])
def test_stop_during_a_flood_of_calls_answers_or_fails_each(answered):
    """An operation that started after the completion queue closed would abort the process."""

    async def scenario():
        async with serving(BatchingServer, unary(echo)) as (server, channel):
            calls = [channel.unary_unary(METHOD)(b"x", timeout=SOON) for _ in range(300)]
            await asyncio.gather(*calls[:answered])
            await server.stop(None)
            for result in await asyncio.gather(*calls, return_exceptions=True):
                assert result == b"x" or result.code() in (Code.UNAVAILABLE, Code.CANCELLED)

    run(scenario())


def test_calls_above_the_limit_are_rejected_until_one_ends():
    async def scenario():
        started, proceed = [], asyncio.Event()

        async def handler(request, context):
            started.append(request)
            await proceed.wait()
            return request

        async with serving(BatchingServer, unary(handler), calls_max=2) as (server, channel):
            call = channel.unary_unary(METHOD)
            first = [call(b"1"), call(b"2")]
            await until(lambda: len(started) == 2)
            assert (await failure(call(b"3"))).code() is Code.RESOURCE_EXHAUSTED
            proceed.set()
            assert await asyncio.gather(*first) == [b"1", b"2"]
            await until(lambda: not server._calls)
            assert await call(b"4") == b"4"

    run(scenario())


def test_unary_call_without_a_request_fails_and_is_released():
    async def scenario():
        async with serving(BatchingServer, unary(echo)) as (server, channel):
            error = await failure(channel.stream_unary(METHOD)(iter([])))
            assert error.code() is Code.INTERNAL
            silent = channel.stream_unary(METHOD)()
            await until(lambda: len(server._calls) == 1)
            silent.cancel()
            await until(lambda: not server._calls)

    run(scenario())


def test_handler_exception_is_logged_and_hidden_from_the_client(caplog):
    async def handler(request, context):
        raise ValueError("secret")

    async def scenario():
        async with serving(BatchingServer, unary(handler)) as (_, channel):
            error = await failure(channel.unary_unary(METHOD)(b""))
            assert error.code() is Code.INTERNAL and "secret" not in error.details()

    run(scenario())
    assert "ValueError: secret" in caplog.text


def test_callers_identity_outlives_a_failed_call():
    contexts = []

    async def handler(request, context):
        contexts.append(context)
        await context.abort(Code.DEADLINE_EXCEEDED, "the work continues")

    async def scenario():
        async with serving(BatchingServer, unary(handler)) as (server, channel):
            await failure(channel.unary_unary(METHOD)(b""))
            await until(lambda: not server._calls)
            assert contexts[0].peer().startswith("ipv4:127.0.0.1:")

    run(scenario())


def test_calls_that_arrive_while_the_loop_is_busy_start_in_one_iteration():
    count = EVENTS_PER_TURN_MAX // 8
    iterations = []

    async def scenario():
        loop, iteration = asyncio.get_running_loop(), 0

        def tick():
            nonlocal iteration
            iteration += 1
            if len(iterations) < count:
                loop.call_soon(tick)

        async def handler(request, context):
            iterations.append(iteration)
            return request

        server = BatchingServer(options=(), maximum_concurrent_rpcs=1000)
        server.add_registered_method_handlers("test.Service", {"Method": unary(handler)})
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        with grpc.insecure_channel(address) as channel:
            grpc.channel_ready_future(channel).result(SOON)
            calls = [channel.unary_unary(METHOD).future(b"") for _ in range(count)]
            # gRPC rejects an oversized header by itself, after it has read the earlier calls.
            with pytest.raises(grpc.RpcError) as raised:
                channel.unary_unary(METHOD)(b"", SOON, (("padding", "x" * 2**15),))
            assert raised.value.code() is Code.RESOURCE_EXHAUSTED
            tick()
            await until(lambda: all(call.done() for call in calls))
        await server.stop(None)

    run(scenario())
    assert len(iterations) == count and len(set(iterations)) <= count // 4


def test_server_that_cannot_bind_raises_and_stops_cleanly():
    async def scenario():
        server = BatchingServer(options=(), maximum_concurrent_rpcs=1)
        with pytest.raises(RuntimeError, match="failed to bind"):
            server.add_insecure_port("unix:/no/such/directory/socket")
        await server.stop(None)

    before = event_threads()
    run(scenario())
    assert event_threads() == before


@pytest.mark.parametrize(("typed", "threads"), [(True, 1), (False, 0)])
def test_only_a_port_with_the_typed_service_batches(typed, threads):
    async def scenario():
        before = len(event_threads())
        transport = GrpcTransport(CLUSTER, "n1", address=LOOPBACK)
        if typed:
            transport.serve_kv(Shelf())
        await transport.start()
        assert len(event_threads()) - before == threads
        assert transport.server.warnings == ()
        await transport.close()

    run(scenario())


def test_only_tested_releases_of_grpcio_can_be_installed():
    """After raising the pin, run this file on the new release and raise the bound too."""
    root = Path(__file__).parents[2]
    pin = re.search(r"^grpcio==(\d+)\.(\d+)", (root / "constraints.txt").read_text(), re.MULTILINE)
    bound = re.search(r'"grpcio>=[\d.]+,<([\d.]+)"', (root / "pyproject.toml").read_text())

    assert bound and bound[1] == f"{pin[1]}.{int(pin[2]) + 1}"
