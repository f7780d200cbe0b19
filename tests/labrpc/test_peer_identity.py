"""Tests that a transport disconnects from the wrong peer, logs the event and reconnects.

A `Record` simulates a DNS record. Only new connections resolve it, so a test passes only if the
transport really opens a new connection.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any

import pytest

from labrpc.address_book import AddressBook, Peer
from labrpc.errors import HandshakeRejected, Refused, RpcError, Unreachable
from labrpc.grpc import tls
from labrpc.grpc.client import diagnosis
from labrpc.grpc.tls import Tls
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from tests.support.certs import Authority
from tests.support.certs import tls as tls_of
from tests.support.wire import CLUSTER, LOOPBACK, SOON, run, until

NAME = Address("n1.cluster.test:7400")


class Node:
    """A started transport that answers with its name and keeps the frames that it receives."""

    def __init__(self, name: str, transport: GrpcTransport) -> None:
        self.name, self.transport = name, transport
        self.frames: list[bytes] = []
        self.calls = 0
        transport.serve("name", self._answer)
        transport.listen(self.frames.append)

    async def _answer(self, _: bytes) -> bytes:
        self.calls += 1
        return self.name.encode()


class Record:
    """Resolves `NAME` to a node's port whenever gRPC is given a new connection to use."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.node: Node | None = None
        self.lookups = 0
        record = self

        class Lazy:
            """Resolves the name at its first stream, as a gRPC channel does."""

            def __init__(self, dial: Any, *arguments: Any) -> None:
                self._dial, self._arguments = dial, arguments
                self._channel: Any = None

            def stream_stream(self, method: str) -> Any:
                if self._channel is None:
                    assert record.node is not None
                    record.lookups += 1
                    self._channel = self._dial(record.node.transport.address, *self._arguments)
                return self._channel.stream_stream(method)

            async def close(self, grace: float) -> None:
                if self._channel is not None:
                    await self._channel.close(grace)

        async def no_reason(*_: object) -> str:
            return ""

        module = "labrpc.grpc.transport"
        monkeypatch.setattr(f"{module}.dial", lambda _, *more: Lazy(tls.dial, *more))
        monkeypatch.setattr(f"{module}.dial_with", lambda _, *more: Lazy(tls.dial_with, *more))
        monkeypatch.setattr(diagnosis, "diagnose", no_reason)  # avoids the real resolver


@pytest.fixture
def record(monkeypatch: pytest.MonkeyPatch) -> Record:
    return Record(monkeypatch)


@pytest.fixture(scope="module", params=["plain", "tls"])
def secured(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Tls | None]:
    """Use no TLS, or one certificate for all nodes, so that TLS cannot tell them apart."""
    if request.param == "plain":
        yield None
    else:
        yield tls_of(Authority(tmp_path_factory.mktemp("pki")).sign("all", ("IP:127.0.0.1",)))


@asynccontextmanager
async def nodes(
    *names: str, secured: Tls | None = None, foreign: str = ""
) -> AsyncIterator[list[Node]]:
    async with AsyncExitStack() as stack:
        started = []
        for name in names:
            cluster = bytes(16) if name == foreign else CLUSTER
            transport = GrpcTransport(
                cluster, name, address=LOOPBACK, tls=secured, close_grace_seconds=0.2
            )
            stack.push_async_callback(transport.close)
            started.append(Node(name, transport))
            await transport.start()
        yield started


async def answerer(transport: GrpcTransport, to: Address = NAME) -> str:
    return (await transport.call(to, "name", b"", timeout=SOON)).decode()


async def until_answered_by(name: str, transport: GrpcTransport) -> None:
    async with asyncio.timeout(2 * SOON):
        while True:
            with suppress(RpcError):
                if await answerer(transport) == name:
                    return
            await asyncio.sleep(0.03)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [
        entry.getMessage()
        for entry in caplog.records
        if entry.name == "labrpc.grpc.opening" and entry.levelno == logging.WARNING
    ]


@pytest.mark.long_except("plain-the dialling node")
@pytest.mark.parametrize("wrong", ["n2", "me"], ids=["another node", "the dialling node"])
def test_a_call_is_not_sent_to_the_wrong_node(
    record: Record, secured: Tls | None, wrong: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with nodes("n1", "n2", "me", secured=secured) as (n1, n2, me):
            me.transport.book.update(1, {NAME: ["n1"]})
            record.node = n2 if wrong == "n2" else me
            for _ in range(20):
                with pytest.raises(Unreachable, match=f"of node n1, but node '{wrong}' answered"):
                    await answerer(me.transport)
            assert record.lookups < 10, "it backs off"

            record.node = n1
            await until_answered_by("n1", me.transport)
            assert (n2.calls, me.calls) == (0, 0)

    run(scenario())
    (logged,) = warnings(caplog)
    assert NAME in logged and f"'{wrong}' answered" in logged


@pytest.mark.parametrize("bulk", [False, True], ids=["raft", "snapshots"])
@pytest.mark.parametrize("foreign", ["", "n2"], ids=["this cluster", "another cluster"])
def test_frames_are_not_sent_to_the_wrong_node(
    record: Record, secured: Tls | None, bulk: bool, foreign: str
) -> None:
    async def scenario() -> None:
        async with nodes("n1", "n2", "me", secured=secured, foreign=foreign) as (n1, n2, me):
            me.transport.book.fallback = lambda _: ["n1"]
            record.node = n2
            channel = me.transport.channel(NAME, bulk=bulk)
            channel.send(b"early")
            await until(lambda: record.lookups > 1)

            record.node = n1
            await until(lambda: channel.send(b"late") and n1.frames)
            assert n2.frames == []

    run(scenario())


def test_a_call_gets_past_a_node_of_another_cluster_with_the_same_name(
    record: Record, secured: Tls | None, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with (
            nodes("n1", "me", secured=secured) as (n1, me),
            nodes("n1", secured=secured, foreign="n1") as (stranger,),
        ):
            record.node = stranger
            with pytest.raises(HandshakeRejected, match="cluster id mismatch"):
                await answerer(me.transport)

            record.node = n1
            await until_answered_by("n1", me.transport)
            assert stranger.calls == 0

    run(scenario())
    (logged,) = warnings(caplog)
    assert bytes(16).hex() in logged


def test_a_refusal_by_an_unidentified_process_leads_to_a_new_lookup(record: Record) -> None:
    class Refusing:
        async def authenticate(self, _: object) -> None:
            raise Refused("PERMISSION_DENIED", "unknown node")

    async def scenario() -> None:
        async with nodes("n1", "n2", "me") as (n1, n2, me):
            n2.transport.server.wire._authorizer = Refusing()  # type: ignore[assignment]
            record.node = n2
            with pytest.raises(Refused, match="unknown node"):
                await answerer(me.transport)

            record.node = n1
            await until_answered_by("n1", me.transport)

    run(scenario())


def test_open_connections_are_checked_when_the_book_learns_the_address(record: Record) -> None:
    async def scenario() -> None:
        async with nodes("n1", "n2", "me") as (n1, n2, me):
            record.node = n2
            channel = me.transport.channel(NAME)
            assert await answerer(me.transport) == "n2", "a seed may lead to any node"
            await until(lambda: channel.send(b"early") and n2.frames)

            record.node = n1
            me.transport.book.update(1, {NAME: ["n1"]})

            await until_answered_by("n1", me.transport)
            await until(lambda: channel.send(b"late") and n1.frames)
            assert (n2.calls, set(n2.frames)) == (1, {b"early"})

    run(scenario())


def test_a_name_that_cannot_be_verified_is_resolved_again(
    record: Record, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, stale seeds could hide the controller's leader, which has the list of nodes."""
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.05)

    async def scenario() -> None:
        async with nodes("n1", "n2", "me") as (n1, n2, me):
            record.node = n2
            assert await answerer(me.transport) == "n2"

            record.node = n1
            await until_answered_by("n1", me.transport)

    run(scenario())


@pytest.mark.parametrize("direct", [False, True], ids=["grpc", "direct"])
def test_a_node_that_took_over_an_address_is_accepted(direct: bool) -> None:
    async def scenario() -> None:
        async with nodes("n4") as (n4,):
            me = GrpcTransport(CLUSTER, "me", direct=direct)
            me.book.update(1, {n4.transport.address: ["n1"]})
            try:
                assert await answerer(me, n4.transport.address) == "n4"
            finally:
                await me.close()

    run(scenario())


@pytest.mark.parametrize(
    ("address", "peer", "is_wrong"),
    [
        pytest.param("a:1", Peer("n1", "other:1"), False, id="the expected node"),
        pytest.param("a:1", Peer("n2", "b:1"), True, id="another node"),
        pytest.param("a:1", Peer("n4", "a:1"), False, id="a new owner of the address"),
        pytest.param("10.0.0.1:1", Peer("n2", "10.0.0.2:1"), True, id="a misrouted IP address"),
        pytest.param("balancer:1", Peer("n2", "b:1"), False, id="an address of no node"),
    ],
)
def test_address_book_distinguishes_wrong_node_from_new_owner(
    address: str, peer: Peer, is_wrong: bool
) -> None:
    book = AddressBook()
    book.update(2, {"a:1": ["n1"], "10.0.0.1:1": ["n1"]})
    book.update(1, {"a:1": ["n2"]})  # an older list that arrives late

    assert bool(book.mismatch(address, peer)) is is_wrong
