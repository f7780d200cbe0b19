"""Tests for a port's in-flight limits and the release of capacity after a request."""

import asyncio

import pytest

from labrpc.errors import Refused
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.direct.direct import MessageCallback
from labrpc.grpc.server.in_flight import UNREAD_RESPONSE_FACTOR, ConnectionInFlight, PortInFlight
from labrpc.grpc.server.server_stream import _RESPONSES_QUEUED_MAX, ServerStream
from labrpc.limits import BATCH_ITEMS_MAX, RESPONSE_READ_SECONDS_MAX, PortLimits
from labrpc.sim import loop as virtual


def test_finished_calls_release_their_capacity() -> None:
    work = PortInFlight(PortLimits(connection_bytes_max=100, connection_operations_max=2))
    share = ConnectionInFlight()

    for _ in range(10):
        work.admit(share, 60)
        with pytest.raises(Refused, match="100 in-flight bytes per connection"):
            work.admit(share, 60)
        work.admit(share, 40)
        with pytest.raises(Refused, match="2 in-flight operations per connection"):
            work.admit(share, 0)
        work.release(share, 60)
        work.release(share, 40)

    assert (work.operations, share.operations, share.bytes, work.refused) == (0, 0, 0, 20)


def test_server_stops_reading_when_responses_are_not_read() -> None:
    """This must hold even if every response is a rejection, which uses no operation slot."""

    class Deaf:
        asked = 0
        is_writable = False

        async def for_each(self, callback: MessageCallback) -> None:
            while self.asked < 99:
                await asyncio.sleep(0)
                self.asked += 1
                requests = [wire.Request(id=n, method="none") for n in range(BATCH_ITEMS_MAX)]
                slow = callback(wire.Requests(requests=requests).SerializeToString())
                if slow is not None:
                    await slow

        def send(self, message: bytes, head: bytes = b"") -> None: ...

        async def write(self, message: bytes, head: bytes = b"") -> None:
            await asyncio.Event().wait()

    async def main() -> int:
        deaf = Deaf()
        exchange = ServerStream(deaf, {}, PortInFlight(PortLimits()), {})
        reading = asyncio.ensure_future(exchange.read())
        for _ in range(300):
            await asyncio.sleep(0)
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
        return deaf.asked

    assert asyncio.run(main()) <= _RESPONSES_QUEUED_MAX // BATCH_ITEMS_MAX + 2


def test_unread_responses_are_bounded() -> None:
    """A tiny request may return megabytes, and all are admitted before any response exists."""

    class Deaf:
        is_writable = False

        async def for_each(self, callback: MessageCallback) -> None:
            requests = [wire.Request(id=n, method="read", deadline_ms=9_000) for n in range(100)]
            callback(wire.Requests(requests=requests).SerializeToString())
            await asyncio.Event().wait()

        def send(self, message: bytes, head: bytes = b"") -> None: ...

        async def write(self, message: bytes, head: bytes = b"") -> None:
            await asyncio.Event().wait()

    async def read(body: bytes) -> bytes:
        return bytes(1000)

    async def main() -> tuple[int, int]:
        work = PortInFlight(PortLimits(connection_bytes_max=5_000))
        exchange = ServerStream(Deaf(), {"read": read}, work, {})
        reading = asyncio.ensure_future(exchange.read())
        for _ in range(10):
            await asyncio.sleep(0)
        held = exchange._usage.bytes
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
        assert (exchange._usage.bytes, work.operations) == (0, 0)
        return held, work.refused

    held, refused = asyncio.run(main())
    assert held <= UNREAD_RESPONSE_FACTOR * 5_000
    assert refused == 80


def test_node_byte_limit_applies_across_connections() -> None:
    """A per-connection limit does not bound the total for many connections."""
    work = PortInFlight(PortLimits(node_bytes_max=100))
    shares = [ConnectionInFlight() for _ in range(3)]

    work.admit(shares[0], 60)
    with pytest.raises(Refused, match="100 in-flight bytes per node") as refused:
        work.admit(shares[1], 60)
    assert refused.value.code == "RESOURCE_EXHAUSTED", "the call was not executed"
    work.admit(shares[1], 1)
    work.admit(shares[2], 1)
    with pytest.raises(Refused, match="100 in-flight bytes per node") as refused:
        work.reserve_response(shares[2], 60)
    assert refused.value.code == "INTERNAL", "the call was executed"
    work.reserve_response(shares[1], 30)
    for share, size in zip(shares, (60, 31, 1), strict=True):
        work.release(share, size)

    assert (work.operations, work.bytes) == (0, 0)
    work.admit(shares[0], 101)  # a single request is always admitted


def test_client_that_reads_no_responses_is_disconnected() -> None:
    """Otherwise its responses would hold their capacity forever and starve other clients."""

    class Deaf:
        is_writable = False

        async def for_each(self, callback: MessageCallback) -> None:
            requests = [wire.Request(id=n, method="read", deadline_ms=9_000) for n in range(10)]
            callback(wire.Requests(requests=requests).SerializeToString())
            await asyncio.Event().wait()

        def send(self, message: bytes, head: bytes = b"") -> None: ...

        async def write(self, message: bytes, head: bytes = b"") -> None:
            await asyncio.Event().wait()

    async def read(body: bytes) -> bytes:
        return bytes(1000)

    async def main() -> float:
        work = PortInFlight(PortLimits())
        reading = asyncio.ensure_future(ServerStream(Deaf(), {"read": read}, work, {}).read())
        await asyncio.wait([reading], timeout=10 * RESPONSE_READ_SECONDS_MAX)
        assert reading.cancelled()
        assert (work.operations, work.bytes) == (0, 0)
        return asyncio.get_running_loop().time()

    assert virtual.run(main()) == pytest.approx(RESPONSE_READ_SECONDS_MAX)
