"""Tests for TLS between transports: admission, errors on both sides and certificate rotation."""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import uvloop

from labrpc.errors import Refused, RpcError, Unreachable
from labrpc.grpc.client import diagnosis, dialer
from labrpc.grpc.client.diagnosis import PEER_USES_PLAINTEXT, PEER_USES_TLS, diagnose
from labrpc.grpc.client.discovery import fetch_cluster_info
from labrpc.grpc.direct import tls_port
from labrpc.grpc.direct.direct import DirectConnectFailed, DirectConnection, connect
from labrpc.grpc.tls import MEMBERS_UNKNOWN, Tls
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv.settings.table import ConfigError
from shardkv.settings.tls import TlsFiles
from tests.support import certs
from tests.support.certs import Authority, install, tls
from tests.support.direct import offered
from tests.support.wire import CLUSTER, LOOPBACK, SOON, LoopFactory, echo, run, until

HERE = ("localhost", "IP:127.0.0.1")


class Pki:
    """A CA with a node and a client certificate, a second CA, and invalid certificates."""

    def __init__(self, directory: Path) -> None:
        self.ca = Authority(directory)
        other = Authority(directory / "other", "other")
        self.node = self.ca.sign("n1", ("n1", *HERE))
        self.client = self.ca.sign("client", ("someone",))
        self.expired = self.ca.sign("expired", ("n1", *HERE), days=-1)
        self.elsewhere = self.ca.sign("elsewhere", ("n1", "n1.example"))
        self.foreign = other.sign("foreign", ("n1", *HERE))
        self.foreign_ca = self.client._replace(ca=other.certificate)
        self.stranger = self.foreign._replace(ca=self.ca.certificate)
        self.ca_only = TlsFiles(self.ca.certificate)


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pki]:
    yield Pki(tmp_path_factory.mktemp("pki"))


@asynccontextmanager
async def port(guarded: Tls | None, address: Address = LOOPBACK) -> AsyncIterator[GrpcTransport]:
    transport = GrpcTransport(CLUSTER, "n1", address=address, tls=guarded, close_grace_seconds=0.2)
    transport.serve("echo", echo)
    await transport.start()
    try:
        yield transport
    finally:
        await transport.close()


@asynccontextmanager
async def dialling(guarded: Tls | None, name: str = "me") -> AsyncIterator[GrpcTransport]:
    transport = GrpcTransport(CLUSTER, name, tls=guarded)
    try:
        yield transport
    finally:
        await transport.close()


@pytest.mark.long
@pytest.mark.parametrize("loop_factory", [None, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_a_direct_connection_speaks_tls_and_checks_the_port(
    pki: Pki, monkeypatch: pytest.MonkeyPatch, loop_factory: LoopFactory | None
) -> None:
    made: list[DirectConnection] = []

    async def kept(*values: Any, **options: Any) -> DirectConnection:
        made.append(await connect(*values, **options))
        return made[-1]

    monkeypatch.setattr(dialer, "connect", kept)

    async def scenario() -> None:
        async with port(tls(pki.node)) as peer, dialling(tls(pki.client)) as me:
            assert await me.call(peer.address, "echo", b"one", timeout=SOON) == b"one"
            await until(lambda: made)
            secured = made[0]._connection.get_extra_info("ssl_object")
            assert secured.version() == "TLSv1.3"

        async with offered(certs.server_context(pki.foreign)) as (_, offer):
            context = certs.client_context(pki.client)
            with pytest.raises(DirectConnectFailed, match="certificate verify failed"):
                await connect("127.0.0.1", offer.number, offer.key, context, SOON)

    run(scenario(), loop_factory)


@pytest.mark.long
def test_direct_connection_without_a_tls_handshake_is_dropped(
    pki: Pki, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_port, "HANDSHAKE_SECONDS", 0.1)

    async def scenario() -> None:
        async with offered(certs.server_context(pki.node)) as (_, offer):
            reader, writer = await asyncio.open_connection("127.0.0.1", offer.number)

            async with asyncio.timeout(SOON):
                assert await reader.read() == b""

            writer.close()

    run(scenario())


@pytest.mark.long
def test_half_rotated_certificate_falls_back_to_grpc(
    pki: Pki, caplog: pytest.LogCaptureFixture
) -> None:
    """The new certificate is in place but its key is not. gRPC's earlier copy is still valid."""
    caplog.set_level(logging.INFO)

    def half() -> ssl.SSLContext:
        raise ConfigError("is not the key of tls.crt")

    async def scenario() -> None:
        mine = replace(tls(pki.client), context=half)
        async with port(tls(pki.node)) as peer, dialling(mine) as me:
            assert await me.call(peer.address, "echo", b"one", timeout=SOON) == b"one"
            await until(lambda: "back to gRPC: TLS: is not the key of tls.crt" in caplog.text)

    run(scenario())


@pytest.mark.long
def test_calls_and_frames_work_over_mutual_tls(pki: Pki) -> None:
    async def scenario() -> None:
        frames: list[bytes] = []
        async with port(tls(pki.node)) as peer, dialling(tls(pki.client)) as me:
            peer.listen(frames.append)

            assert await me.call(peer.address, "echo", b"one", timeout=SOON) == b"one"
            me.channel(peer.address).send(b"two")
            me.channel(peer.address, bulk=True).send(b"three")

            await until(lambda: sorted(frames) == [b"three", b"two"])

    run(scenario())


def test_port_without_client_auth_accepts_a_ca_only_client(pki: Pki) -> None:
    async def scenario() -> None:
        async with port(tls(pki.node, ask=False)) as peer, dialling(tls(pki.ca_only)) as me:
            assert await me.call(peer.address, "echo", b"one", timeout=SOON) == b"one"

    run(scenario())


@pytest.mark.long_except("TLS to a port that does not")
@pytest.mark.parametrize(
    ("listening", "dialled", "reason"),
    [
        pytest.param("node", None, PEER_USES_TLS, id="in the clear to a port that speaks TLS"),
        pytest.param(None, "client", PEER_USES_PLAINTEXT, id="TLS to a port that does not"),
        pytest.param("node", "ca_only", "requires a client certificate", id="no certificate"),
        pytest.param("node", "stranger", "local certificate was not signed", id="of another CA"),
        pytest.param("node", "expired", "local certificate has expired", id="one that has expired"),
        pytest.param(
            "foreign", "client", "not signed by the trusted CA", id="a port of another CA"
        ),
        pytest.param(
            "node", "foreign_ca", "not signed by the trusted CA", id="the wrong CA to check by"
        ),
        pytest.param(
            "expired", "client", "the peer's certificate has expired", id="a port's has expired"
        ),
        pytest.param(
            "elsewhere", "client", "not valid for the requested host", id="of another host"
        ),
    ],
)
def test_tls_mismatch_is_rejected_with_a_reason(
    pki: Pki, listening: str | None, dialled: str | None, reason: str
) -> None:
    def of(name: str | None) -> Tls | None:
        return None if name is None else tls(getattr(pki, name))

    async def scenario() -> None:
        async with port(of(listening)) as peer, dialling(of(dialled)) as me:
            with pytest.raises(Unreachable):
                await me.call(peer.address, "echo", b"one", timeout=SOON)

            assert reason in await diagnose(peer.address, of(dialled))
            with pytest.raises(Refused, match="UNAUTHENTICATED") as caught:
                await fetch_cluster_info(peer.address, timeout=SOON, tls=of(dialled))
            assert reason in caught.value.message
            assert peer.server.in_flight.operations == 0

    run(scenario())


def test_healthy_peer_has_no_diagnosis(pki: Pki) -> None:
    async def scenario() -> None:
        async with port(tls(pki.node)) as peer, port(None) as plain:
            assert await diagnose(peer.address, tls(pki.client)) == ""
            assert await diagnose(plain.address, None) == ""
        assert await diagnose(plain.address, tls(pki.client)) == ""  # the port is closed now

    run(scenario())


def test_rejected_channel_logs_the_reason_once(
    pki: Pki, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """gRPC itself would wait for the connection silently."""
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.01)
    caplog.set_level(logging.WARNING)

    async def scenario() -> None:
        async with port(tls(pki.node)) as peer, port(tls(pki.stranger)) as me:
            me.channel(peer.address).send(b"let me in")

            def connect_warnings() -> list[str]:
                return [m for m in caplog.messages if m.startswith("cannot connect")]

            await until(connect_warnings)
            await asyncio.sleep(0.1)  # checked several times, but logged once
            expected = f"cannot connect to {peer.address}: the local certificate"
            assert connect_warnings() == [f"{expected} was not signed by the trusted CA"]

    run(scenario())


def test_sender_name_must_match_its_certificate(pki: Pki, caplog: pytest.LogCaptureFixture) -> None:
    def admits(sender: str, names: object) -> str | None:
        assert isinstance(names, list)
        return None if sender in names else f"{sender!r} is not in {', '.join(names)}"

    async def scenario() -> None:
        frames: list[bytes] = []
        guarded = tls(pki.node, admits=admits)
        async with port(guarded) as peer, dialling(tls(pki.client), "n2") as liar:
            peer.listen(frames.append)
            liar.channel(peer.address).send(b"a vote of n2")

            with pytest.raises(Refused) as caught:
                await liar.call(peer.address, "echo", b"one", timeout=SOON)

            assert caught.value.code == "PERMISSION_DENIED"
            assert caught.value.message == "'n2' is not in someone"
            async with dialling(tls(pki.client), "someone") as honest:
                assert await honest.call(peer.address, "echo", b"one", timeout=SOON) == b"one"
            assert frames == []

    run(scenario())
    assert any("is not in someone" in message for message in caplog.messages)


def test_not_yet_admitted_peer_retries_without_a_warning(
    pki: Pki, caplog: pytest.LogCaptureFixture
) -> None:
    known: list[str] = []

    async def scenario() -> None:
        frames: list[bytes] = []
        guarded = tls(
            pki.node, admits=lambda sender, _: None if sender in known else MEMBERS_UNKNOWN
        )
        async with port(guarded) as peer, dialling(tls(pki.client), "n2") as me:
            peer.listen(frames.append)
            with pytest.raises(Unreachable, match="has just started"):
                await me.call(peer.address, "echo", b"one", timeout=SOON)
            me.channel(peer.address).send(b"a vote")
            known.append("n2")

            async with asyncio.timeout(SOON):
                while not frames:
                    me.channel(peer.address).send(b"a vote")
                    await asyncio.sleep(0.01)

    run(scenario())
    assert "refused" not in caplog.text


def test_frames_carry_the_authenticated_sender_name(pki: Pki) -> None:
    async def scenario() -> None:
        heard: list[tuple[bytes, str]] = []
        async with port(tls(pki.node)) as peer, dialling(tls(pki.client), "n2") as me:
            peer.listen_by_name(lambda frame, sender: heard.append((frame, sender)))
            me.channel(peer.address).send(b"a vote")

            await until(lambda: heard)
            assert heard == [(b"a vote", "n2")]

    run(scenario())


def test_node_logs_a_certificate_host_mismatch(
    pki: Pki, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The caller silently tries the next node, so the transport must log the reason."""
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.05)

    async def scenario() -> None:
        async with port(tls(pki.elsewhere)) as peer, port(tls(pki.node)) as me:
            with pytest.raises(Unreachable):
                await me.call(peer.address, "echo", b"one", timeout=SOON)

            await until(
                lambda: "the peer's certificate is not valid for the requested host" in caplog.text
            )

    run(scenario())


@pytest.mark.long
def test_rotated_certificates_are_used_without_a_restart(
    pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both sides start with certificates from an old CA. The same files then receive certificates
    from a new CA, and both CAs are trusted. Existing connections stay open."""
    monkeypatch.setattr("shardkv.settings.tls.RELOAD_CHECK_SECONDS", 0.0)
    old = Authority(tmp_path / "old", "old")
    new = Authority(tmp_path / "new", "new")
    served, shown = (
        install(old.sign(name, (name, *HERE)), tmp_path / f"in-use-{name}") for name in ("n1", "n2")
    )

    async def scenario() -> None:
        async with dialling(tls(shown)) as me:
            async with port(tls(served)) as peer:
                assert await me.call(peer.address, "echo", b"old", timeout=SOON) == b"old"

                install(new.sign("n1", ("n1", *HERE)), tmp_path / "in-use-n1")
                install(new.sign("n2", ("n2", *HERE)), tmp_path / "in-use-n2")

                assert await me.call(peer.address, "echo", b"on", timeout=SOON) == b"on"
                newcomer = tls(new.sign("n3", ("n3",)))
                async with dialling(newcomer, "n3") as other:
                    assert await other.call(peer.address, "echo", b"new", timeout=SOON) == b"new"
                async with dialling(tls(old.sign("n4", ("n4",))), "n4") as late:
                    with pytest.raises(Unreachable):
                        await late.call(peer.address, "echo", b"", timeout=SOON)
            async with port(tls(served), peer.address) as peer:
                assert await until_answered(me, peer.address) == b"again"

    run(scenario())


@pytest.mark.long
def test_rejected_peer_connects_after_certificate_rotation(
    pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shardkv.settings.tls.RELOAD_CHECK_SECONDS", 0.0)
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.01)
    shown = install(pki.expired, tmp_path / "in-use")

    async def scenario() -> None:
        frames: list[bytes] = []
        async with port(tls(pki.node)) as peer, port(tls(shown)) as me:
            peer.listen(frames.append)
            channel = me.channel(peer.address)
            channel.send(b"with the old one")
            await asyncio.sleep(0.1)
            assert not channel.connected

            install(pki.node, tmp_path / "in-use")

            async with asyncio.timeout(SOON):
                while not frames:
                    channel.send(b"with the new one")
                    await asyncio.sleep(0.01)

    run(scenario())


def test_channel_recovers_from_a_half_rotated_certificate(
    pki: Pki, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Replacing a certificate before its key leaves a mismatched pair for a while. A channel that
    is waiting to connect must log the mismatch and keep retrying."""
    monkeypatch.setattr("shardkv.settings.tls.RELOAD_CHECK_SECONDS", 0.0)
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.01)
    caplog.set_level(logging.WARNING)
    shown = install(pki.expired, tmp_path / "in-use")

    async def scenario() -> None:
        async with port(tls(pki.node)) as peer, port(tls(shown)) as me:
            channel = me.channel(peer.address)
            channel.send(b"with the old one")
            install(pki.node._replace(key=pki.expired.key), tmp_path / "in-use")
            kept_out = f"cannot connect to {peer.address}: "
            await until(
                lambda: any(
                    m.startswith(kept_out) and "does not match the certificate" in m
                    for m in caplog.messages
                )
            )

            install(pki.node, tmp_path / "in-use")

            await until(lambda: channel.connected)

    run(scenario())


async def until_answered(me: GrpcTransport, address: Address) -> bytes:
    async with asyncio.timeout(SOON):
        while True:
            try:
                return await me.call(address, "echo", b"again", timeout=SOON)
            except RpcError:
                await asyncio.sleep(0.01)
