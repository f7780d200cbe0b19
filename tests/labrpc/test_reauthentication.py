"""Tests that a transport's connections move to renewed certificates."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
import uvloop

from labrpc.grpc import transport
from labrpc.grpc.client import diagnosis
from labrpc.grpc.transport import GrpcTransport
from tests.support.certs import Authority, tls
from tests.support.proxy import Link
from tests.support.wire import (
    CLUSTER,
    LOOPBACK,
    SOON,
    Gate,
    LoopFactory,
    borrow,
    client,
    echo,
    run,
    until,
)

pytestmark = pytest.mark.long


class Pair:
    """A server, and a client whose certificate the test can replace."""

    def __init__(self, directory: Path) -> None:
        self.ca = Authority(directory)
        self.files = self.ca.sign("old", ("old",))
        self.material = self.files.read()
        self.presented: list[str] = []
        self.rejected = ""
        self.frames: list[bytes] = []
        self.on_handshake: Callable[[], None] = lambda: None

    def renew(self, name: str, days: int = 30) -> None:
        self.material = self.ca.sign(name, (name,), days=days).read()

    def _admit(self, _sender: str, names: Sequence[str]) -> str | None:
        self.presented += names
        self.on_handshake()
        return "not yet" if self.rejected in names else None

    @asynccontextmanager
    async def connected(
        self, direct: bool = True
    ) -> AsyncIterator[tuple[GrpcTransport, GrpcTransport]]:
        served = tls(self.ca.sign("server", ("IP:127.0.0.1",)), admits=self._admit)
        peer = GrpcTransport(CLUSTER, "server", address=LOOPBACK, tls=served)
        peer.serve("echo", echo)
        peer.listen(self.frames.append)
        await peer.start()
        own = replace(tls(self.files), current=lambda: self.material)
        try:
            async with client(tls=own, direct=direct) as me:
                yield me, peer
        finally:
            await peer.close()


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pair:
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.02)
    monkeypatch.setattr(transport, "RENEW_RETRY_SECONDS", 0.02, raising=False)
    return Pair(tmp_path)


def test_a_waiting_channel_uses_a_renewal_that_a_call_noticed_first(pair: Pair) -> None:
    async def scenario() -> None:
        pair.renew("expired", days=-1)
        async with pair.connected() as (me, peer):
            channel = me.channel(peer.address)
            channel.send(b"")
            await until(lambda: me._connections)
            pair.renew("new")
            await me.call(peer.address, "echo", b"", timeout=SOON)
            await until(lambda: channel.connected)

    run(scenario())


@pytest.mark.parametrize("loop", [None, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("direct", [True, False])
def test_open_streams_move_without_losing_a_call_or_frame(
    pair: Pair, direct: bool, loop: LoopFactory | None
) -> None:
    async def scenario() -> None:
        async with pair.connected(direct) as (me, peer), asyncio.timeout(3 * SOON):
            peer.serve("wait", gate := Gate())
            waiting = asyncio.create_task(me.call(peer.address, "wait", b"late", timeout=3 * SOON))
            channel, sent = me.channel(peer.address), [b"first"]
            channel.send(sent[0])
            await until(lambda: gate.begun and pair.frames)

            for name in ("second", "third"):
                pair.renew(name)
                while pair.presented.count(name) < 3:  # the probe, the calls and the frames
                    sent.append(b"%d" % len(sent))
                    assert channel.send(sent[-1])
                    await me.call(peer.address, "echo", b"", timeout=SOON)

            gate.open.set()
            assert await waiting == b"late"
            await until(lambda: not me._replaced and len(pair.frames) == len(sent))
            assert pair.frames == sent

    run(scenario(), loop)


@pytest.mark.parametrize("broken_attempts", [1, 2])
@pytest.mark.parametrize("direct", [True, False])
def test_no_frame_is_lost_if_the_connection_closes_while_the_new_stream_opens(
    pair: Pair, direct: bool, broken_attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer closes a connection that has no stream, which can coincide with the next stream."""
    monkeypatch.setattr("labrpc.grpc.client.channel.DIAL_SECONDS", SOON)

    async def scenario() -> None:
        async with pair.connected(direct) as (me, peer):
            link = Link("me", "server", peer.address, Random(1))
            channel, sent = me.channel(await link.start()), [b"first"]

            def break_the_attempt() -> None:
                attempt = pair.presented.count("new") - 1  # the first handshake is the probe
                if 1 <= attempt <= broken_attempts:
                    link.reset()
                if attempt >= 1:
                    sent.append(b"during attempt %d" % attempt)
                    channel.send(sent[-1])

            try:
                channel.send(sent[0])
                await until(lambda: pair.frames)
                pair.on_handshake = break_the_attempt
                pair.renew("new")
                me.reauthenticate()
                await until(lambda: len(sent) == broken_attempts + 2)
                assert channel.frames_dropped == 0
                await until(lambda: pair.frames == sent)
            finally:
                await link.close()

    run(scenario())


def test_a_channel_stops_queueing_if_every_new_stream_breaks(pair: Pair) -> None:
    async def scenario() -> None:
        async with pair.connected() as (me, peer):
            link = Link("me", "server", peer.address, Random(1))
            channel = me.channel(await link.start())

            def break_the_attempt() -> None:
                if pair.presented.count("new") > 1:  # the first handshake is the probe
                    link.reset()
                    channel.send(b"stale")

            try:
                channel.send(b"first")
                await until(lambda: pair.frames)
                pair.on_handshake = break_the_attempt
                pair.renew("new")
                me.reauthenticate()
                await until(lambda: channel.frames_dropped)
                assert not channel.connected
                assert channel.queued_bytes == 0

                pair.on_handshake = lambda: None
                await until(lambda: channel.connected)
                channel.send(b"last")
                await until(lambda: b"last" in pair.frames)
                assert pair.frames == [b"first", b"last"]
            finally:
                await link.close()

    run(scenario())


def test_open_streams_stay_until_the_peer_accepts_the_renewal(pair: Pair) -> None:
    async def scenario() -> None:
        async with pair.connected() as (me, peer):
            await me.call(peer.address, "echo", b"", timeout=SOON)
            lent = await borrow(me, peer.address)
            pair.rejected = "new"
            pair.renew("new")
            await until(lambda: pair.presented.count("new") >= 3)
            assert await me.call(peer.address, "echo", b"on", timeout=SOON) == b"on"
            assert not lent.is_retired

            pair.rejected = ""
            await until(lambda: lent.is_retired)
            assert me._replaced, "a thread may still be waiting for a response"
            lent = await borrow(me, peer.address)
            await until(lambda: not me._replaced)

    run(scenario())
