"""Tests for authorizing gRPC peers, when they connect and whenever their permissions change."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from labrpc.errors import Refused, Unknown
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.handshake import Identity
from labrpc.grpc.server import servicers
from labrpc.grpc.server.authorization import CallPolicy, ConnectedPeers, PeerInfo
from labrpc.grpc.tls import Tls
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import CallHandler
from tests.support.certs import Authority, tls
from tests.support.wire import CLUSTER, LOOPBACK, SOON, echo, run, until


class Reader:
    """A policy that denies writes, and replaces responses to reads begun with wider permissions."""

    def authorize_call(self, method: str, body: bytes, default: CallHandler) -> CallHandler:
        if method == "write":
            raise Refused("PERMISSION_DENIED", "readers only read")
        return default

    def reauthorize_response(self, method: str, body: bytes, response: bytes) -> bytes:
        if method == "write":
            return response
        return b"no more of " + body


class Judge:
    """An authorizer that maps credentials to policies. None allows everything."""

    def __init__(self, **rights: CallPolicy | None) -> None:
        self.rights = rights
        self.met: list[PeerInfo] = []
        self._listeners: dict[Callable[[], None], None] = {}

    async def authenticate(self, peer_info: PeerInfo) -> None:
        await asyncio.sleep(0)
        self.met.append(peer_info)

    def policy_for(self, peer_info: PeerInfo) -> CallPolicy | None:
        name = peer_info.credential.decode()
        if name not in self.rights:
            raise Refused("UNAUTHENTICATED", "nobody knows you")
        return self.rights[name]

    def peer_handlers(
        self, peer_info: PeerInfo, connected: ConnectedPeers
    ) -> Mapping[str, CallHandler]:
        async def who(_: bytes) -> bytes:
            assert peer_info in [each for each, _ in connected]
            return peer_info.credential

        return {"who": who}

    def subscribe(self, changed: Callable[[], None]) -> Callable[[], None]:
        self._listeners[changed] = None
        return lambda: self._listeners.pop(changed)

    def change(self, **rights: CallPolicy | None) -> None:
        self.rights = rights
        for changed in [*self._listeners]:
            changed()


@pytest.fixture(params=["in the clear", "by TLS"])
def secured(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[Tls | None, Tls | None]:
    """Return the TLS settings of the server and of the client."""
    if request.param == "in the clear":
        return None, None
    ca = Authority(tmp_path)
    node = ca.sign("n1", ("n1", "localhost", "IP:127.0.0.1"))
    return tls(node), tls(ca.sign("client", ("someone",)))


@asynccontextmanager
async def judged(
    judge: Judge, secured: tuple[Tls | None, Tls | None], *shown: str
) -> AsyncIterator[tuple[GrpcTransport, ...]]:
    """Yield a server, and a client for each of the given credentials."""
    port = GrpcTransport(
        CLUSTER, "n1", address=LOOPBACK, tls=secured[0], authorizer=judge, close_grace_seconds=0.2,
        credential=lambda _: b"the port's own",
    )  # fmt: skip
    port.serve("write", echo)
    port.serve("read", echo)
    await port.start()
    callers = [
        GrpcTransport(CLUSTER, "clerk", tls=secured[1], credential=lambda _, who=who: who.encode())
        for who in shown
    ]
    try:
        yield port, *callers
    finally:
        for transport in (*callers, port):
            await transport.close()


@pytest.mark.long
def test_each_call_is_authorized_by_the_callers_identity(
    secured: tuple[Tls | None, Tls | None],
) -> None:
    async def scenario() -> None:
        judge = Judge(ops=None, web=Reader())
        async with judged(judge, secured, "ops", "web", "thief") as (port, ops, web, thief):
            assert await ops.call(port.address, "write", b"1", timeout=SOON) == b"1"
            assert await web.call(port.address, "read", b"2", timeout=SOON) == b"2"
            assert await web.call(port.address, "who", b"", timeout=SOON) == b"web"
            with pytest.raises(Refused, match="readers only read"):
                await web.call(port.address, "write", b"3", timeout=SOON)
            with pytest.raises(Refused, match="UNAUTHENTICATED: nobody knows you"):
                await thief.call(port.address, "read", b"4", timeout=SOON)

            names = ["someone"] if secured[0] is not None else []
            assert [(each.credential, each.names) for each in judge.met] == [
                (b"ops", names), (b"web", names), (b"thief", names),
            ]  # fmt: skip
            assert "ops" not in repr(judge.met[0])

    run(scenario())


@pytest.mark.long
def test_permission_changes_apply_to_waiting_calls(secured: tuple[Tls | None, Tls | None]) -> None:
    async def scenario() -> None:
        waiting: list[bytes] = []
        goes_on = asyncio.Event()

        async def wait(body: bytes) -> bytes:
            waiting.append(body)
            await goes_on.wait()
            return body

        judge = Judge(ops=None, web=None, gone=None)
        async with judged(judge, secured, "ops", "web", "gone") as (port, *callers):
            port.serve("wait", wait)
            asked = [
                asyncio.create_task(each.call(port.address, "wait", b"it", timeout=SOON))
                for each in callers
            ]
            await until(lambda: len(waiting) == len(callers))

            judge.change(ops=None, web=Reader())
            with pytest.raises(Unknown, match="nobody knows you"):
                await asked[2]
            goes_on.set()

            assert await asked[0] == b"it"
            assert await asked[1] == b"no more of it"
            with pytest.raises(Refused, match="readers only read"):
                await callers[1].call(port.address, "write", b"3", timeout=SOON)
            with pytest.raises(Refused, match="nobody knows you"):
                await callers[2].call(port.address, "read", b"3", timeout=SOON)

    run(scenario())


def test_frames_from_a_removed_user_are_dropped() -> None:
    async def scenario() -> None:
        heard: list[bytes] = []
        judge = Judge(n2=None)
        async with judged(judge, (None, None), "n2") as (port, peer):
            port.listen(heard.append)
            channel = peer.channel(port.address)
            channel.send(b"one")
            await until(lambda: heard)

            judge.change()
            await until(lambda: not channel.connected)
            channel.send(b"two")
            judge.rights["n2"] = None
            await until(lambda: channel.connected)
            channel.send(b"three")
            await until(lambda: heard[-1:] == [b"three"])
            assert heard == [b"one", b"three"]

    run(scenario())


def test_only_the_dialing_side_sends_a_credential(monkeypatch: pytest.MonkeyPatch) -> None:
    """The dialed peer could be impersonating a node to collect a credential for the other nodes."""
    said: list[wire.Hello] = []
    mismatch = Identity.mismatch

    def noted(self: Identity, hello: wire.Hello) -> str | None:
        said.append(hello)
        return mismatch(self, hello)

    monkeypatch.setattr(servicers.Identity, "mismatch", noted)

    async def scenario() -> None:
        async with judged(Judge(ops=None), (None, None), "ops") as (port, ops):
            await ops.call(port.address, "read", b"1", timeout=SOON)

    run(scenario())
    assert [(hello.sender, hello.credential) for hello in said] == [("clerk", b"ops"), ("n1", b"")]


def test_credential_callback_can_refuse_to_dial_an_address() -> None:
    async def scenario() -> None:
        def never(to: str) -> bytes:
            raise Refused("UNAUTHENTICATED", f"not to {to}")

        judge = Judge(**{"": None})
        async with judged(judge, (None, None)) as (port,):
            wary = GrpcTransport(CLUSTER, "clerk", credential=never)
            with pytest.raises(Refused, match="not to"):
                await wary.call(port.address, "read", b"1", timeout=SOON)
            await wary.close()
            assert judge.met == []

    run(scenario())
