"""Tests for gRPC channels: ordering, dropping frames instead of blocking, and reconnection."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

import grpc.aio
import pytest
import uvloop

from labrpc.errors import Refused, Unreachable
from labrpc.grpc import transport
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.client import diagnosis
from labrpc.grpc.client.channel import FEED, PeerChannel
from labrpc.limits import BODY_BYTES_MAX
from labrpc.transport import Address
from tests.support.seeds import some
from tests.support.wire import CLUSTER, SOON, Wire, client, closed_port, run, server, until

Run = Callable[[Coroutine[Any, Any, None]], None]
KIB = 1024


@pytest.fixture(params=some([None, uvloop.new_event_loop]), ids=["asyncio", "uvloop"])
def go(request: pytest.FixtureRequest) -> Run:
    return lambda scenario: run(scenario, request.param)


def number(n: int, size: int = 8) -> bytes:
    return n.to_bytes(8, "big").ljust(size, b"\0")


@pytest.mark.long
def test_frames_arrive_in_the_order_sent(go: Run) -> None:
    async def scenario() -> None:
        got: list[bytes] = []
        async with server() as peer, client() as me:
            peer.listen(got.append)
            channel = me.channel(peer.address)
            # The sizes vary widely, so that the frames are packed in many ways.
            frames = [number(n, 8 + n * 997 % 70_000) for n in range(2000)]

            for n, frame in enumerate(frames):
                while not channel.send(frame):
                    await until(lambda: channel.queued_bytes == 0)
                if n % 100 == 0:
                    await asyncio.sleep(0)
            await until(lambda: len(got) == len(frames))

            assert got == frames
            await until(lambda: channel.queued_bytes == 0)  # a write can return after its delivery

    go(scenario())


def test_the_same_arguments_give_the_same_channel() -> None:
    async def scenario() -> None:
        async with client() as me:
            a, b = Address("127.0.0.1:1"), Address("127.0.0.1:2")

            assert me.channel(a) is me.channel(a)
            assert len({me.channel(a), me.channel(b), me.channel(a, bulk=True)}) == 3

    run(scenario())


def test_stalled_peer_drops_frames_without_blocking_the_sender(go: Run) -> None:
    """The peer acts like a stopped process. The queue fills to its limit, and then frames are
    dropped."""

    async def scenario() -> None:
        got: list[bytes] = []
        bound = 512 * KIB
        async with (
            server() as peer,
            Wire(peer.address) as wire,
            client(channel_queued_bytes_max=bound) as me,
        ):
            peer.listen(got.append)
            channel = me.channel(wire.address)
            assert channel.send(number(0))
            await until(lambda: got)
            wire.stall()

            sent = 0
            while channel.send(number(1 + sent, 16 * KIB)):
                sent += 1
                await asyncio.sleep(0)
                assert channel.queued_bytes <= bound
                assert sent < 10_000

            # The sockets may take more at any time, so do not yield between the check and the wait.
            assert channel.queued_bytes > bound / 2
            wire.flow()
            await until(lambda: channel.queued_bytes == 0)
            await until(lambda: len(got) == 1 + sent)
            assert [int.from_bytes(frame[:8], "big") for frame in got] == list(range(1 + sent))
            assert channel.frames_dropped == 1

    go(scenario())


def test_lost_connection_is_redialed_and_its_queue_dropped(go: Run) -> None:
    async def scenario() -> None:
        got: list[bytes] = []
        async with server() as peer, Wire(peer.address) as wire, client() as me:
            peer.listen(got.append)
            channel = me.channel(wire.address)
            channel.send(b"first")
            await until(lambda: got == [b"first"])
            wire.stall()
            assert channel.send(b"lost" * 50_000)
            await asyncio.sleep(0)

            wire.cut()
            await until(lambda: not channel.connected)
            assert not channel.send(b"dropped")
            wire.flow()

            await until(lambda: channel.send(b"again"))
            await until(lambda: len(got) == 2)
            assert got == [b"first", b"again"]

    go(scenario())


@pytest.mark.long
def test_restarted_peer_receives_frames_within_two_seconds(go: Run) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        got: list[bytes] = []
        async with client() as me:
            async with server(address=closed_port()) as peer:
                peer.listen(got.append)
                channel = me.channel(peer.address)
                channel.send(b"first")
                await until(lambda: got)
            await until(lambda: not channel.connected)
            await asyncio.sleep(1.5)  # the back-off grows

            async with server(address=peer.address) as back:
                back.listen(got.append)
                begun = loop.time()
                await until(lambda: channel.send(b"again"))
                await until(lambda: got == [b"first", b"again"])

                assert loop.time() - begun < 2

    go(scenario())


def test_frames_queued_for_a_closed_port_are_dropped() -> None:
    async def scenario() -> None:
        async with client() as me:
            channel = me.channel(closed_port())
            assert channel.send(b"early")
            assert channel.queued_bytes == 5

            await until(lambda: channel.queued_bytes == 0)

            assert not channel.send(b"late")
            assert channel.frames_dropped == 2

    run(scenario())


def test_frame_size_is_limited_to_4_mib() -> None:
    async def scenario() -> None:
        got: list[bytes] = []
        async with server() as peer, client() as me:
            peer.listen(got.append)
            channel = me.channel(peer.address)

            assert channel.send(bytes(BODY_BYTES_MAX))
            assert not channel.send(bytes(BODY_BYTES_MAX + 1))
            assert channel.send(b"next")

            await until(lambda: len(got) == 2)
            assert [len(frame) for frame in got] == [BODY_BYTES_MAX, 4]

    run(scenario())


def test_bulk_frames_have_a_connection_of_their_own(go: Run) -> None:
    """Calls and small frames share a connection, and a stalled bulk channel delays neither."""

    async def echo(body: bytes) -> bytes:
        return body

    async def scenario() -> None:
        got: list[bytes] = []
        async with server(echo=echo) as peer, Wire(peer.address) as wire, client() as me:
            peer.listen(got.append)
            await me.call(wire.address, "echo", b"", timeout=SOON)
            me.channel(wire.address).send(b"small")
            await until(lambda: len(got) == 1)
            assert wire.connections == 1

            me.channel(wire.address, bulk=True).send(b"bulk")
            await until(lambda: len(got) == 2)
            assert wire.connections == 2

    go(scenario())


def test_handler_exception_drops_only_that_frame(
    caplog: pytest.LogCaptureFixture,
) -> None:
    got: list[bytes] = []

    def handler(frame: bytes) -> None:
        if frame == b"bad":
            raise ValueError(frame)
        got.append(frame)

    async def scenario() -> None:
        async with server() as peer, client() as me:
            peer.listen(handler)
            for frame in (b"1", b"bad", b"2"):
                me.channel(peer.address).send(frame)
            await until(lambda: got == [b"1", b"2"])
            assert peer.frames == {"sent": 0, "dropped": 0, "received": 3, "failed": 1}
            # The sender counts frames when their write returns, which can be after their delivery.
            await until(lambda: me.channel(peer.address).queued_bytes == 0)
            assert me.frames == {"sent": 3, "dropped": 0}

    with caplog.at_level(logging.ERROR):
        run(scenario())
    assert "failed to handle a frame of 3 bytes" in caplog.text


def test_frames_from_another_cluster_are_dropped(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        got: list[bytes] = []
        async with server() as peer, client(cluster=b"\xff" * 16) as stranger:
            peer.listen(got.append)
            channel = stranger.channel(peer.address)
            channel.send(b"a")
            await until(lambda: channel.frames_dropped == 1)
            assert not channel.connected
            assert got == []

    run(scenario())
    assert f"'client' belongs to cluster {'ff' * 16}" in caplog.text


@pytest.mark.parametrize(("here", "there"), [(b"", CLUSTER), (CLUSTER, b"")])
def test_peer_without_a_cluster_id_yet_logs_no_warning(
    caplog: pytest.LogCaptureFixture, here: bytes, there: bytes
) -> None:
    """This happens at every bootstrap, when the first node has a cluster ID and the others do
    not."""

    async def scenario() -> None:
        async with server(cluster=here) as peer, client(cluster=there) as me:
            channel = me.channel(peer.address)
            channel.send(b"a")
            await until(lambda: channel.frames_dropped == 1)

    run(scenario())
    assert [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING] == []


def test_repeated_cluster_id_mismatch_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario() -> None:
        async with server() as peer, client(cluster=b"\xff" * 16) as stranger:
            for _ in range(3):
                with pytest.raises(Refused):
                    await stranger.call(peer.address, "echo", b"", timeout=SOON)

    run(scenario())
    assert caplog.text.count("cluster id mismatch") == 1


def test_a_stream_with_too_many_frames_in_a_message_is_ended() -> None:
    async def scenario() -> None:
        got: list[bytes] = []
        async with server() as peer, grpc.aio.insecure_channel(peer.address) as connection:
            peer.listen(got.append)
            stream: Any = connection.stream_stream(FEED.method)()
            hello = wire.Hello(cluster=CLUSTER, version=3)
            await stream.write(wire.Frames(hello=hello).SerializeToString())
            await stream.write(wire.Frames(frames=[b""] * 1025).SerializeToString())
            with pytest.raises(grpc.aio.AioRpcError, match="too many frames in one message: 1025"):
                while await stream.read() is not grpc.aio.EOF:
                    pass
            assert got == []

    run(scenario())


def test_after_closing_every_frame_is_dropped() -> None:
    async def scenario() -> None:
        async with server() as peer, client() as me:
            used, unused = me.channel(peer.address), me.channel(peer.address, bulk=True)
            used.send(b"a")
            await until(lambda: used.connected)

            await me.close()

            fresh: PeerChannel = me.channel(Address("127.0.0.1:1"))
            assert [channel.send(b"b") for channel in (used, unused, fresh)] == [False] * 3

    run(scenario())


def test_channel_reconnects_after_an_unexpected_local_error(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Nothing awaits the task that maintains a channel. If it ended, the peer would never receive
    another frame."""

    async def scenario() -> None:
        got: list[bytes] = []
        async with server() as peer, client() as me:
            peer.listen(got.append)
            channel = me.channel(peer.address)
            opener = channel._opener
            dial = opener._connection

            def breaks() -> grpc.aio.Channel:
                opener._connection = dial
                raise RuntimeError("a mistake")

            opener._connection = breaks
            channel.send(b"lost")
            await until(lambda: channel.connected)

            assert channel.send(b"arrives")
            await until(lambda: got == [b"arrives"])

    run(scenario())
    assert "failed unexpectedly; reconnecting" in caplog.text


def test_client_drops_unused_connections_to_dead_peers(
    go: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a long-lived client would dial every node that it ever knew, once a second."""
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(transport, "UNUSED_SECONDS", 0.1)

    async def scenario() -> None:
        client = transport.GrpcTransport(CLUSTER, "client")
        with pytest.raises(Unreachable):
            await client.call(closed_port(), "echo", b"", timeout=SOON)
        await until(lambda: not client._connections and not client._replaced)
        await client.close()

    go(scenario())


@pytest.mark.long
def test_unused_dead_peer_is_no_longer_dialed(go: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes can leave permanently, so a peer that was dialed once must not be dialed forever."""
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(transport, "UNUSED_SECONDS", 0.1)

    async def scenario() -> None:
        got: list[bytes] = []
        away, missed = closed_port(), closed_port()
        async with server() as me, server() as peer:
            peer.listen(got.append)
            channel = me.channel(peer.address)
            channel.send(b"a")
            me.channel(away).send(b"a")
            with pytest.raises(Unreachable):
                await me.call(away, "echo", b"", timeout=SOON)

            def let_go() -> bool:
                me.channel(missed).send(b"a")  # keeps this channel in use
                return (away, False) not in me._connections and me._replaced == []

            await until(let_go)

            counts = me.frames
            assert counts["dropped"] >= 2, "the counts of a removed channel must be kept"
            assert set(me._channels) == {(peer.address, False), (missed, False)}
            assert away not in me._calls
            assert me.channel(peer.address) is channel and channel.connected
            async with server(address=away) as back:
                back.listen(got.append)
                await until(lambda: me.channel(away).send(b"b") and b"b" in got)

    go(scenario())
