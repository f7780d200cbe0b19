"""Tests for a port's in-flight limits and the release of capacity after a request."""

import asyncio

import pytest

from labrpc.errors import Refused
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.direct import Take
from labrpc.grpc.in_flight import UNREAD_ANSWERS, ConnectionInFlight, PortInFlight
from labrpc.grpc.server_stream import _ANSWERS_QUEUED_MAX, ServerStream
from labrpc.limits import ANSWER_SECONDS_MAX, PACK_ITEMS_MAX, PortLimits
from labrpc.sim import loop as virtual


def test_what_is_over_takes_no_room_any_more() -> None:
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


def test_who_does_not_read_its_answers_is_not_read_any_more() -> None:
    """Also where each of them is a refusal, which takes no operation's place."""

    class Deaf:
        asked = 0
        has_room = False

        async def each(self, take: Take) -> None:
            while self.asked < 99:
                await asyncio.sleep(0)
                self.asked += 1
                requests = [wire.Request(id=n, method="none") for n in range(PACK_ITEMS_MAX)]
                slow = take(wire.Requests(requests=requests).SerializeToString())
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

    assert asyncio.run(main()) <= _ANSWERS_QUEUED_MAX // PACK_ITEMS_MAX + 2


def test_answers_that_nobody_reads_take_no_more_than_their_bound() -> None:
    """A request of a few bytes may ask for megabytes, and all are admitted before any is there."""

    class Deaf:
        has_room = False

        async def each(self, take: Take) -> None:
            requests = [wire.Request(id=n, method="read", deadline_ms=9_000) for n in range(100)]
            take(wire.Requests(requests=requests).SerializeToString())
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
        held = exchange._share.bytes
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)
        assert (exchange._share.bytes, work.operations) == (0, 0)
        return held, work.refused

    held, refused = asyncio.run(main())
    assert held <= UNREAD_ANSWERS * 5_000
    assert refused == 80


def test_all_connections_together_take_no_more_than_the_nodes_bound() -> None:
    """One connection's bound is no bound on a crowd of them."""
    work = PortInFlight(PortLimits(node_bytes_max=100))
    shares = [ConnectionInFlight() for _ in range(3)]

    work.admit(shares[0], 60)
    with pytest.raises(Refused, match="100 in-flight bytes per node") as refused:
        work.admit(shares[1], 60)
    assert refused.value.code == "RESOURCE_EXHAUSTED", "nothing of it was done"
    work.admit(shares[1], 1)
    work.admit(shares[2], 1)
    with pytest.raises(Refused, match="100 in-flight bytes per node") as refused:
        work.keep(shares[2], 60)
    assert refused.value.code == "INTERNAL", "it was carried out"
    work.keep(shares[1], 30)
    for share, size in zip(shares, (60, 31, 1), strict=True):
        work.release(share, size)

    assert (work.operations, work.bytes) == (0, 0)
    work.admit(shares[0], 101)  # alone it is never too much


def test_who_takes_none_of_its_answers_is_sent_away() -> None:
    """Or what they hold would be held for ever, and nobody else would get any room."""

    class Deaf:
        has_room = False

        async def each(self, take: Take) -> None:
            requests = [wire.Request(id=n, method="read", deadline_ms=9_000) for n in range(10)]
            take(wire.Requests(requests=requests).SerializeToString())
            await asyncio.Event().wait()

        def send(self, message: bytes, head: bytes = b"") -> None: ...

        async def write(self, message: bytes, head: bytes = b"") -> None:
            await asyncio.Event().wait()

    async def read(body: bytes) -> bytes:
        return bytes(1000)

    async def main() -> float:
        work = PortInFlight(PortLimits())
        reading = asyncio.ensure_future(ServerStream(Deaf(), {"read": read}, work, {}).read())
        await asyncio.wait([reading], timeout=10 * ANSWER_SECONDS_MAX)
        assert reading.cancelled()
        assert (work.operations, work.bytes) == (0, 0)
        return asyncio.get_running_loop().time()

    assert virtual.run(main()) == pytest.approx(ANSWER_SECONDS_MAX)
