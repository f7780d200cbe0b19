"""A stream uses gRPC until its direct connection is established, and then moves to it."""

import asyncio
from contextlib import asynccontextmanager
from random import Random

import pytest

from labrpc.grpc.client import diagnosis, dialer
from labrpc.grpc.direct import direct_port
from labrpc.grpc.direct.direct import DirectConnectFailed, DirectConnection, connect
from labrpc.grpc.handshake import ProtocolViolation
from labrpc.grpc.message_stream import AwaitedMessages, UpgradableStream
from labrpc.grpc.server import servicers
from labrpc.grpc.transport import GrpcTransport
from tests.support.grpc_services import Shelf
from tests.support.seeds import some
from tests.support.wire import CLUSTER, LOOPBACK, SOON, Gate, Wire, client, echo, run, until


class Pipe:
    """One end of an in-memory connection whose writes and deliveries take a random time."""

    def __init__(self, rng: Random, turns_max: int) -> None:
        self._rng, self._turns_max = rng, turns_max
        self.incoming: asyncio.Queue[bytes] = asyncio.Queue()
        self.other = self
        self.count = 0
        self._is_writing = False

    @classmethod
    def pair(cls, rng: Random) -> tuple["Pipe", "Pipe"]:
        one, other = (cls(rng, rng.choice((0, 2, 20))) for _ in range(2))
        one.other, other.other = other, one
        return one, other

    async def _delay(self) -> None:
        for _ in range(self._rng.randint(0, self._turns_max)):
            await asyncio.sleep(0)

    async def for_each(self, callback) -> None:
        while True:
            message = await self.incoming.get()
            await self._delay()
            callback(message)

    @property
    def is_writable(self) -> bool:
        return not self._is_writing and self._rng.random() < 0.7

    def send(self, message: bytes, head: bytes = b"") -> None:
        assert not self._is_writing, "gRPC allows one write at a time"
        self.count += 1
        self.other.incoming.put_nowait(head + message)

    async def write(self, message: bytes, head: bytes = b"") -> None:
        assert not self._is_writing, "gRPC allows one write at a time"
        self._is_writing = True
        await self._delay()
        self._is_writing = False
        self.send(message, head)


def test_the_move_neither_loses_nor_reorders_a_message() -> None:
    sent = [b"%d" % number for number in range(60)]

    async def send_all(stream: UpgradableStream, rng: Random) -> None:
        """Send as a channel does: at once if possible, even while an earlier write is waiting."""
        writing = None
        for message in sent:
            if stream.is_writable:
                stream.send(message)
            else:
                await (writing or asyncio.sleep(0))
                writing = asyncio.ensure_future(stream.write(message))
                await asyncio.sleep(0)
            for _ in range(rng.randrange(3)):
                await asyncio.sleep(0)
        await (writing or asyncio.sleep(0))

    async def run_seed(seed: int) -> bool:
        rng, loop = Random(seed), asyncio.get_running_loop()
        grpc, direct = Pipe.pair(rng), Pipe.pair(rng)
        established = loop.create_future(), loop.create_future()
        ends = [UpgradableStream(*each) for each in zip(grpc, established, strict=True)]
        got: list[list[bytes]] = [[], []]
        readers = [loop.create_task(ends[at].for_each(got[at].append)) for at in range(2)]
        senders = asyncio.gather(*(send_all(end, rng) for end in ends))
        for _ in range(rng.randrange(100)):
            await asyncio.sleep(0)
        for future, connection in zip(established, direct, strict=True):
            future.set_result(connection)
        await ends[0].upgrade()
        await senders
        for _ in range(100 * len(sent)):
            if sum(map(len, got)) >= 2 * len(sent):
                break
            await asyncio.sleep(0)
        for reader in readers:
            reader.cancel()

        assert got == [sent, sent], seed
        return all(pipe.count > 1 for pipe in (*grpc, *direct))

    async def scenario() -> None:
        moved_midway = [await run_seed(seed) for seed in range(40)]
        assert sum(moved_midway) > 10

    run(scenario())


def test_a_marker_without_a_direct_connection_is_a_violation() -> None:
    class Call:
        async def read(self) -> bytes:
            return b""

    async def scenario() -> None:
        never = asyncio.get_running_loop().create_future()
        with pytest.raises(ProtocolViolation, match="no direct connection"):
            await UpgradableStream(AwaitedMessages(Call()), never).for_each(print)

    run(scenario())


class Firewall:
    """Holds the attempts to connect directly until it is opened."""

    def __init__(self) -> None:
        self.opened = asyncio.Event()
        self.connections: list[DirectConnection] = []

    async def connect(self, *values) -> DirectConnection:
        await self.opened.wait()
        self.connections.append(await connect(*values))
        return self.connections[-1]


@pytest.fixture
def firewall(monkeypatch: pytest.MonkeyPatch) -> Firewall:
    made = Firewall()
    monkeypatch.setattr(dialer, "connect", made.connect)
    return made


@asynccontextmanager
async def node(*, is_batching: bool = True, close_grace_seconds: float = 0.2):
    transport = GrpcTransport(
        CLUSTER, "n1", address=LOOPBACK, close_grace_seconds=close_grace_seconds
    )
    transport.serve("echo", echo)
    if is_batching:
        transport.serve_kv(Shelf())
    await transport.start()
    try:
        yield transport
    finally:
        await transport.close()


@pytest.mark.long_except("0-grpcio server-grpcio client")
@pytest.mark.parametrize("is_built_in", [True, False], ids=["built-in client", "grpcio client"])
@pytest.mark.parametrize("is_batching", [True, False], ids=["batching server", "grpcio server"])
@pytest.mark.parametrize("seed", some(range(4)))
def test_calls_and_frames_continue_while_their_streams_move(
    firewall: Firewall, seed: int, is_batching: bool, is_built_in: bool
) -> None:
    rng = Random(seed)
    bodies = [rng.randbytes(rng.choice((0, 9, 9, 9, 70_000, 300_000))) for _ in range(40)]

    async def scenario() -> None:
        got: list[bytes] = []
        async with (
            node(is_batching=is_batching) as peer,
            client(calls_only=is_built_in) as caller,
            client() as sender,
        ):
            peer.listen(got.append)
            calls, channel = [], sender.channel(peer.address)
            channel.send(b"")
            await caller.call(peer.address, "echo", b"", timeout=SOON)
            await until(lambda: got)
            opens_at = rng.randrange(10)
            for at, body in enumerate(bodies):
                if at == opens_at:
                    firewall.opened.set()
                calls.append(
                    asyncio.create_task(caller.call(peer.address, "echo", body, timeout=SOON))
                )
                assert channel.send(body)
                await asyncio.sleep(rng.choice((0, 0.001)))

            assert await asyncio.gather(*calls) == bodies
            await until(lambda: len(got) > len(bodies))
            assert got == [b"", *bodies]
            upgrades = peer.server.wire._upgrades
            await until(lambda: [one.is_upgraded for one in upgrades] == [True, True])
            assert await caller.call(peer.address, "echo", b"last", timeout=SOON) == b"last"

    run(scenario())


def test_a_blocked_direct_connection_delays_nothing_and_is_reported(
    firewall: Firewall, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The firewall drops the packets, so the attempts neither succeed nor fail."""
    monkeypatch.setattr(servicers, "UPGRADE_SECONDS", 0.05)
    monkeypatch.setattr(direct_port, "MISSED_SECONDS", 0.0)

    async def scenario() -> None:
        got: list[bytes] = []
        async with node() as peer:
            peer.listen(got.append)
            async with client() as me:
                assert await me.call(peer.address, "echo", b"abc", timeout=SOON) == b"abc"
                me.channel(peer.address).send(b"frame")
                await until(lambda: got and peer.server.fallback_streams == 2)
                await until(lambda: peer.server.offers_missed == 2)
                assert any(one.startswith("2 streams on port") for one in peer.server.warnings)

                firewall.opened.set()  # too late: the offers were withdrawn
                await until(lambda: me._calls[peer.address]._opener.is_falling_back)
                assert await me.call(peer.address, "echo", b"def", timeout=SOON) == b"def"
                assert (firewall.connections, peer.server.fallback_streams) == ([], 2)
            await until(lambda: not peer.server.fallback_streams)

    run(scenario())


def test_a_stream_that_has_moved_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with node() as peer, client() as me:
            await me.call(peer.address, "echo", b"", timeout=SOON)
            wire = peer.server.wire
            monkeypatch.setattr(servicers, "UPGRADE_SECONDS", 0)

            await until(lambda: not peer.server.fallback_streams)
            assert len(wire._upgrades) == 1

    run(scenario())


def test_a_caller_that_came_through_a_proxy_is_not_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(servicers, "UPGRADE_SECONDS", 0)

    async def scenario() -> None:
        async with node() as peer, Wire(peer.address) as proxy, client() as me:
            await me.call(proxy.address, "echo", b"", timeout=SOON)

            assert peer.server.fallback_streams == 0

    run(scenario())


def test_retrying_a_blocked_direct_port_loses_no_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts = []

    async def refused(*values: object) -> DirectConnection:
        attempts.append(values)
        raise DirectConnectFailed("Connection refused")

    monkeypatch.setattr(dialer, "connect", refused)
    monkeypatch.setattr(dialer, "FALLBACK_SECONDS", 0)
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.02)

    async def scenario() -> None:
        sent, got = [], []
        async with node() as peer, node() as me:
            peer.listen(got.append)
            channel = me.channel(peer.address)
            while len(attempts) < 5:
                sent.append(b"%d" % len(sent))
                assert channel.send(sent[-1])
                await asyncio.sleep(0.0005)

            await until(lambda: got[-1] == sent[-1])
            assert got == sent

    run(scenario())


@pytest.mark.long
def test_a_node_that_stops_gracefully_finishes_sending_over_grpc(firewall: Firewall) -> None:
    """gRPC discards a message that flow control still holds back when the stream ends."""
    body = bytes(3_000_000)

    async def scenario() -> None:
        for _ in range(8):
            gate = Gate()
            async with node(close_grace_seconds=SOON) as peer, client(calls_only=True) as me:
                peer.serve("hold", gate)
                calls = [me.call(peer.address, "hold", body, timeout=SOON) for _ in range(2)]
                replies = asyncio.gather(*calls)
                await until(lambda gate=gate: gate.begun == 2)
                asyncio.get_running_loop().call_soon(gate.open.set)
                await peer.close()

                assert await replies == [body, body]

    run(scenario())
