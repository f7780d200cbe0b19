"""Socket test helpers: self-closing transports, a link that can be cut, and a strict event loop."""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

import grpc.aio
import hpack

from labrpc.errors import Refused, RpcError
from labrpc.grpc.client.blocking import BlockingConnection
from labrpc.grpc.http2 import http2_frames as frames
from labrpc.grpc.status import StatusCode
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import PortLimits
from labrpc.transport import Address
from shardkv.cli.request import is_late_grpc_event
from tests.support.ports import free_port
from tests.support.steady_loop import SteadyLoop
from tests.support.timeouts import PollingTimeout

CLUSTER = bytes(range(16))
LOOPBACK = Address("127.0.0.1:0")
SOON = 5.0
"""The timeout for expected events. Only a failing test waits this long."""
UNTIL_SECONDS = 25.0
"""The timeout of `until`. It is longer, because it counts the stalls that a `SteadyLoop` skips."""

LoopFactory = Callable[[], asyncio.AbstractEventLoop]


def run(scenario: Coroutine[Any, Any, None], loop_factory: LoopFactory | None = None) -> None:
    """Run a scenario, and fail if it leaves a task behind or an unhandled error.

    The default loop is a `SteadyLoop`, so a stall of the process expires no timeout.
    """
    unseen: list[dict[str, Any]] = []

    async def strict() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unseen.append(context))
        async with asyncio.timeout(30):
            await scenario
        # Our tasks have ended by now. gRPC's own tasks need a few loop iterations to exit.
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})

    gc.freeze()  # Collect only this scenario's objects; scanning pytest's heap would take longer.
    try:
        with asyncio.Runner(loop_factory=loop_factory or SteadyLoop) as runner:
            runner.run(strict())
            gc.collect()
    finally:
        gc.unfreeze()
    assert all(map(is_left_by_an_earlier_test, unseen)), unseen


def is_left_by_an_earlier_test(context: dict[str, Any]) -> bool:
    """Return whether an error in a callback is one of grpcio's with a second event loop.

    The blocking clients' loop outlives its test. grpcio wakes every loop that has used it, and all
    but one of them then find nothing to read.
    """
    is_from_grpc = "PollerCompletionQueue._handle_events" in context["message"]
    found_nothing = isinstance(context.get("exception"), BlockingIOError)
    return (is_from_grpc and found_nothing) or is_late_grpc_event(context)


async def until(condition: Callable[[], object]) -> None:
    """Yield to the loop until the condition holds, and fail after `UNTIL_SECONDS`."""
    patience = PollingTimeout(UNTIL_SECONDS)
    while not condition():  # real sockets set no event
        if patience.has_expired():
            raise TimeoutError(f"not within {UNTIL_SECONDS:g} s")
        await asyncio.sleep(0.001)


@asynccontextmanager
async def client(cluster: bytes = CLUSTER, **options: Any) -> AsyncIterator[GrpcTransport]:
    transport = GrpcTransport(cluster, "client", **options)
    try:
        yield transport
    finally:
        await transport.close()


@asynccontextmanager
async def server(
    *,
    cluster: bytes = CLUSTER,
    address: Address = LOOPBACK,
    limits: PortLimits | None = None,
    close_grace_seconds: float = 0.2,
    **handlers: Callable[[bytes], Awaitable[bytes]],
) -> AsyncIterator[GrpcTransport]:
    """Start a transport. Each remaining keyword argument is a method name and its handler."""
    transport = GrpcTransport(
        cluster, "server", address=address, limits=limits, close_grace_seconds=close_grace_seconds
    )
    for method, handler in handlers.items():
        transport.serve(method, handler)
    await transport.start()
    try:
        yield transport
    finally:
        await transport.close()


def closed_port() -> Address:
    """Return an address on which nothing listens."""
    return Address(f"127.0.0.1:{free_port()}")


class Wire:
    """A TCP proxy to `target` that can stall like a paused process, or reset its connections."""

    def __init__(self, target: Address) -> None:
        self._host, _, port = target.rpartition(":")
        self._port = int(port)
        self._flows = asyncio.Event()
        self._flows.set()
        self._writers: list[asyncio.StreamWriter] = []
        self._tasks: list[asyncio.Task[None]] = []
        self.clients: list[asyncio.StreamWriter] = []
        self.connections = 0
        self.address = Address("")

    async def __aenter__(self) -> "Wire":
        self._listener = await asyncio.start_server(self._join, "127.0.0.1", 0)
        self.address = Address(f"127.0.0.1:{self._listener.sockets[0].getsockname()[1]}")
        return self

    async def __aexit__(self, *_: object) -> None:
        self._listener.close()
        self.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def stall(self) -> None:
        """Stop reading without notifying either end."""
        self._flows.clear()

    def flow(self) -> None:
        self._flows.set()

    def inject(self, data: bytes) -> None:
        """Send bytes to every connected client, as if the target had sent them."""
        for writer in self.clients:
            if not writer.is_closing():
                writer.write(data)

    def cut(self) -> None:
        """Reset every connection."""
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()

    async def _join(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        self.clients.append(writer)
        self._writers.append(writer)
        try:
            far_reader, far_writer = await asyncio.open_connection(self._host, self._port)
        except OSError:
            writer.transport.abort()
            return
        self._writers.append(far_writer)
        for source, target in ((reader, far_writer), (far_reader, writer)):
            self._tasks.append(asyncio.create_task(self._carry(source, target)))

    async def _carry(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(65536):
                await self._flows.wait()
                target.write(data)
                await target.drain()
        except ConnectionError:
            pass  # the other side is gone, and this side is closed below
        finally:
            target.close()


def trailers(code: str, message: str) -> bytes:
    """Return the HTTP/2 frame that ends a connection's first stream with a gRPC status."""
    fields = {"grpc-status": str(StatusCode[code].value), "grpc-message": message}
    block = hpack.Encoder().encode(fields)
    return frames.encode_frame(frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, 1, block)


async def borrow(me: GrpcTransport, address: str) -> BlockingConnection:
    """Take a connection from the blocking pool, and open one if none is idle."""
    pool, found = me.blocking_pool(), []

    def has_one() -> bool:
        found[:] = filter(None, [pool.borrow(address)])
        if not found:
            pool.maybe_grow(address)
        return bool(found)

    await until(has_one)
    return found.pop()


async def echo(body: bytes) -> bytes:
    return body


class Gate:
    """A handler that starts immediately and blocks until it is released."""

    def __init__(self) -> None:
        self.begun = self.ended = 0
        self.open = asyncio.Event()

    async def __call__(self, body: bytes) -> bytes:
        self.begun += 1
        await self.open.wait()
        self.ended += 1
        return body


async def outcome(call: Coroutine[Any, Any, bytes]) -> bytes | type[RpcError] | str:
    """Return the response, the code of a rejection, or the type of the failure."""
    try:
        return await call
    except Refused as refused:
        return refused.code
    except RpcError as error:
        return type(error)


class Fake:
    """A gRPC server that implements Exchange with `behaviour`."""

    def __init__(self, behaviour: Callable[..., Coroutine[Any, Any, None]]) -> None:
        self._behaviour = behaviour

    async def __aenter__(self) -> Address:
        self._server = grpc.aio.server()
        method: Any = grpc.stream_stream_rpc_method_handler(self._behaviour)
        handler = grpc.method_handlers_generic_handler("labrpc.v1.Calls", {"Exchange": method})
        self._server.add_generic_rpc_handlers((handler,))
        port = self._server.add_insecure_port("127.0.0.1:0")
        await self._server.start()
        return Address(f"127.0.0.1:{port}")

    async def __aexit__(self, *_: object) -> None:
        await self._server.stop(None)
