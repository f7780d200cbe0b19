"""Tests for the listener that offers and accepts direct connections."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from labrpc.errors import AddressInUse
from labrpc.grpc import addresses
from labrpc.grpc.client.client import EXCHANGE, UPGRADE_AT_CALL
from labrpc.grpc.direct import direct_port
from labrpc.grpc.direct.direct import KEY_BYTES, DirectConnectFailed, DirectConnection, connect
from labrpc.grpc.direct.direct_port import DirectOffer, DirectPort
from labrpc.grpc.direct.missed_offers import HOSTS_MAX, RECENT_MISSES, MissedOffers
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import PortLimits
from labrpc.transport import Address
from tests.support import certs
from tests.support.certs import Authority
from tests.support.direct import HOST, offered
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port
from tests.support.wire import (
    CLUSTER,
    LOOPBACK,
    SOON,
    Wire,
    client,
    run,
    server,
    until,
)

Run = Callable[[Coroutine[Any, Any, None]], None]


async def echo(body: bytes) -> bytes:
    return body


@pytest.mark.parametrize(
    "said", [b"", b"\0" * KEY_BYTES, b"\xff" * 4096, b"GET / HTTP/1.1\r\n\r\n"]
)
def test_connection_without_a_valid_key_is_dropped(said: bytes) -> None:
    async def scenario() -> None:
        async with offered() as (_, offer):
            reader, writer = await asyncio.open_connection(HOST, offer.number)
            writer.write(len(said).to_bytes(4, "big") + said)

            assert await reader.read() == b""

            writer.close()
            with pytest.raises(DirectConnectFailed, match="did not accept the key"):
                await connect(HOST, offer.number, bytes(KEY_BYTES), None, SOON)
            assert not offer.accepted.done()

    run(scenario())


def test_a_tls_peer_that_does_not_read_cannot_keep_its_socket_open(go: Run, tmp_path: Path) -> None:
    files = Authority(tmp_path).sign("n1", [f"IP:{HOST}"])

    async def scenario() -> None:
        port = DirectPort(certs.server_context(files))
        await port.open(HOST, 1)
        offer = port.offer(f"{HOST}:1", HOST)
        idle = await connect(HOST, offer.number, offer.key, certs.client_context(files), SOON)
        idle._connection.pause_reading()
        accepted = await asyncio.wait_for(offer.accepted, SOON)
        offer.close()
        await port.close()

        await port.abort_lingering()

        async with asyncio.timeout(SOON / 2):
            assert await accepted.read() is None
        idle.abort()
        await idle.read()

    go(scenario())


def test_oversized_key_message_is_dropped_before_buffering(go: Run) -> None:
    """Otherwise a thousand such connections could make the node buffer 4 GiB."""

    async def scenario() -> None:
        async with offered() as (_, offer):
            reader, writer = await asyncio.open_connection(HOST, offer.number)

            writer.write((KEY_BYTES + 1).to_bytes(4, "big"))  # only the length prefix

            async with asyncio.timeout(SOON / 2):
                assert await reader.read() == b""
            writer.close()

    go(scenario())


def test_closing_the_port_drops_unauthenticated_connections(go: Run) -> None:
    async def scenario() -> None:
        async with offered() as (port, offer):
            reader, writer = await asyncio.open_connection(HOST, offer.number)
            await until(lambda: port._unauthenticated)

            await port.close()

            async with asyncio.timeout(SOON):
                with contextlib.suppress(ConnectionResetError):
                    assert await reader.read() == b""
            writer.close()

    go(scenario())


def test_connection_key_is_single_use() -> None:
    async def scenario() -> None:
        async with offered() as (_, offer):
            first = await connect(HOST, offer.number, offer.key, None, SOON)

            with pytest.raises(DirectConnectFailed):
                await connect(HOST, offer.number, offer.key, None, SOON)

            assert not first.lost

    run(scenario())


def test_connections_over_the_direct_limit_fall_back_to_grpc(go: Run, taken: list[int]) -> None:
    """A gRPC connection has many streams, and each could cost the node a socket."""

    async def scenario() -> None:
        got: list[bytes] = []
        async with server(limits=PortLimits(connections_max=1), echo=echo) as peer, client() as me:
            peer.listen(got.append)
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
            await until(lambda: taken)
            assert me.channel(peer.address).send(b"frame")
            await until(lambda: got)
            assert len(taken) == 1

        # A closed connection frees its slot.
        async with server(limits=PortLimits(connections_max=1), echo=echo) as peer:
            for count in (2, 3):
                async with client() as me:
                    assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
                    await until(lambda count=count: len(taken) == count)
                await until(lambda: peer.server.wire.direct.has_capacity)
            assert len(taken) == 3

    go(scenario())


def test_a_stream_dials_no_direct_connection_for_its_first_calls(
    go: Run, taken: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("labrpc.grpc.transport.EXCHANGE", EXCHANGE._replace(upgrade_delay=3600))

    async def scenario() -> None:
        async with server(echo=echo) as peer, client() as me:
            for _ in range(UPGRADE_AT_CALL):
                assert not taken
                await me.call(peer.address, "echo", b"", timeout=5)
            await until(lambda: taken)

    go(scenario())


def speaks_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


@pytest.mark.long
@pytest.mark.skipif(not speaks_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize("everywhere", ["0.0.0.0:0", "[::]:0"])
def test_wildcard_bind_accepts_ipv4_and_ipv6(
    go: Run, taken: list[int], everywhere: Address
) -> None:
    async def scenario() -> None:
        peer = GrpcTransport(CLUSTER, "peer", address=LOOPBACK, bind=everywhere)
        peer.serve("echo", echo)
        await peer.start()
        number = peer.address.rpartition(":")[2]
        async with client() as me:
            for host in (HOST, "[::1]"):
                to = Address(f"{host}:{number}")
                assert await me.call(to, "echo", b"abc", timeout=5) == b"abc"
            await until(lambda: len(taken) == 2)
        await peer.close()

    go(scenario())
    assert len(taken) == 2


def test_proxied_client_gets_no_direct_connection(taken: list[int]) -> None:
    """A direct connection would bypass the proxy that the operator configured."""

    async def scenario() -> None:
        async with server(echo=echo) as peer, Wire(peer.address) as wire, client() as me:
            assert await me.call(wire.address, "echo", b"abc", timeout=5) == b"abc"

    run(scenario())
    assert taken == []


def test_failure_to_open_the_direct_port_is_logged_and_harmless(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, taken: list[int]
) -> None:
    async def full(self: DirectPort, *_: object) -> None:
        raise OSError("no port is free")

    monkeypatch.setattr(DirectPort, "open", full)

    async def scenario() -> None:
        async with server(echo=echo) as peer, client() as me:
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"

    run(scenario())
    assert taken == []
    assert "cannot open a port for direct connections: no port is free" in caplog.text


# The fixed port

OFFSET = 4
REMOTE = "192.0.2.7"
"""The address that a caller is said to have. Nothing connects to it."""


@pytest.fixture
def base() -> int:
    """A gRPC port that is followed by nine free ports."""
    return free_base_port(1)


@contextlib.asynccontextmanager
async def fixed(
    base: int, tls: ssl.SSLContext | None = None, advertised: Address | None = None
) -> AsyncIterator[DirectPort]:
    port = DirectPort(tls, offset=OFFSET)
    await port.open(HOST, base, advertised)
    try:
        yield port
    finally:
        await port.close()


async def offer_of(port: DirectPort, dialed: int, caller: str = HOST) -> DirectOffer:
    offer = port.offer(f"{HOST}:{dialed}", caller)
    assert offer is not None
    return offer


async def accept(offer: DirectOffer, tls: ssl.SSLContext | None = None) -> DirectConnection:
    connection = await connect(HOST, offer.number, offer.key, tls, SOON)
    await asyncio.wait_for(offer.accepted, SOON)
    return connection


def miss(offer: DirectOffer, *, was_awaited: bool = True) -> None:
    """Withdraw an offer that its caller has not accepted in time."""
    offer.was_awaited = was_awaited
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(direct_port, "MISSED_SECONDS", 0.0)
        offer.close()


async def advice(port: DirectPort) -> str:
    """Return the warning for a stream that has missed its offer."""
    miss(await offer_of(port, port._advertised, REMOTE))
    return port.warning([REMOTE])


def is_free(number: int) -> bool:
    """Return whether another program could listen on the port."""
    try:
        socket.create_server((HOST, number)).close()
    except OSError:
        return False
    return True


@contextlib.asynccontextmanager
async def node_at(number: int, bind: Address | None = None) -> AsyncIterator[GrpcTransport]:
    address = Address(f"{HOST}:{number}")
    node = GrpcTransport(CLUSTER, "n", address=address, bind=bind, direct_port_offset=OFFSET)
    node.serve("echo", echo)
    await node.start()
    try:
        yield node
    finally:
        await node.close()


def test_fixed_port_is_open_only_while_an_offer_is_pending(go: Run, base: int) -> None:
    async def scenario() -> None:
        async with fixed(base) as port, contextlib.AsyncExitStack() as stack:
            assert is_free(base + OFFSET)
            first, second = await offer_of(port, base), await offer_of(port, base)
            stack.callback(first.close)
            assert first.number == second.number == base + OFFSET

            here = await accept(first)
            stack.callback(here.abort)
            assert not is_free(base + OFFSET)
            second.close()
            assert is_free(base + OFFSET)

            there = first.accepted.result()
            await here.write(b"still connected")
            assert await there.read() == b"still connected"
            accepted = there._connection.get_extra_info("socket")
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

            third = await offer_of(port, base)
            stack.callback(third.close)
            (await accept(third)).abort()
            assert third.number == base + OFFSET and is_free(base + OFFSET)

    go(scenario())


def test_taken_port_is_replaced_by_an_ephemeral_one_until_it_is_free(go: Run, base: int) -> None:
    async def scenario() -> None:
        async with fixed(base) as port:
            with socket.create_server((HOST, base + OFFSET)):
                during = await offer_of(port, base)
                (await accept(during)).abort()
                assert f"free port {base + OFFSET} (Address already in use)" in await advice(port)
            after = await offer_of(port, base)

            assert during.number != base + OFFSET == after.number
            assert port.warning([REMOTE]) == "", "nobody has missed the fixed port"
            assert f"open TCP port {base + OFFSET} " in await advice(port)
            during.close()
            after.close()
            assert is_free(during.number)

    go(scenario())


@pytest.mark.parametrize("grpc_port", [65532, 65535])
def test_offset_beyond_the_last_port_selects_an_ephemeral_one(grpc_port: int) -> None:
    async def scenario() -> None:
        async with fixed(grpc_port) as port:
            offer = await offer_of(port, grpc_port)
            (await accept(offer)).abort()
            assert "set direct_port_offset" in await advice(port)
            offer.close()

    run(scenario())


def test_server_on_port_0_has_no_fixed_port() -> None:
    async def scenario() -> None:
        async with node_at(0) as peer:
            assert peer.server.wire.direct._fixed_number is None

    run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("step", [1, 2, 4], ids="{} apart".format)
def test_servers_on_each_others_fixed_ports_start_restart_and_connect_directly(
    base: int, step: int, taken: list[int]
) -> None:
    async def scenario() -> None:
        numbers = range(base, base + OFFSET + 1, step)
        async with contextlib.AsyncExitStack() as stack, client() as me:
            for number in numbers[:-1]:
                peer = await stack.enter_async_context(node_at(number))
                assert await me.call(peer.address, "echo", b"a", timeout=SOON) == b"a"
            await until(lambda: len(taken) == len(numbers) - 1)
            assert sorted(taken) == [number + OFFSET for number in numbers[:-1]]

            for _ in range(2):  # the first server's connections are established on this port
                taken.clear()
                async with node_at(base + OFFSET) as last, client() as other:
                    for to in (last.address, Address(f"{HOST}:{base}")):
                        assert await other.call(to, "echo", b"b", timeout=SOON) == b"b"
                    await until(lambda: len(taken) == 2)
                    assert base + 2 * OFFSET in taken and base + OFFSET not in taken

    run(scenario())


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record the pauses of everything that waits for a port."""
    recorded, probe = [], addresses._probe_until_free

    def recording(*arguments: Any) -> Any:
        for seconds in probe(*arguments):
            recorded.append(seconds)
            yield seconds

    monkeypatch.setattr(addresses, "_probe_until_free", recording)
    return recorded


@pytest.mark.parametrize("starter", ["grpc", "asyncio", "blocking check"])
def test_starting_server_waits_for_a_borrowed_port(
    go: Run, base: int, starter: str, waits: list[float]
) -> None:
    address = Address(f"{HOST}:{base + OFFSET}")

    async def start() -> None:
        if starter == "grpc":
            async with node_at(base + OFFSET):
                pass
        elif starter == "asyncio":
            create = asyncio.get_running_loop().create_server
            opened = await addresses.listen_when_free(
                address, lambda: create(asyncio.Protocol, HOST, base + OFFSET)
            )
            opened.close()
        else:
            await asyncio.to_thread(addresses.check_bindable_blocking, address)

    async def scenario() -> None:
        async with fixed(base) as port:
            offer = await offer_of(port, base)
            starting = asyncio.create_task(start())
            await until(lambda: len(waits) > 2 * addresses._UNMARKED_PROBES or starting.done())
            offer.close()
            await starting

    go(scenario())


def test_port_that_is_really_in_use_is_reported_without_waiting(
    base: int, waits: list[float]
) -> None:
    async def scenario() -> None:
        with socket.create_server((HOST, base)), pytest.raises(AddressInUse):
            async with node_at(base):
                pass

    run(scenario())
    assert sum(waits) <= 0.01


def test_port_that_stays_borrowed_is_reported_as_in_use(
    base: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The borrower may be suspended, or another program may serve both TCP and UDP."""
    monkeypatch.setattr(addresses, "BORROWED_SECONDS_MAX", 0.05)

    async def scenario() -> None:
        async with fixed(base) as port:
            offer = await offer_of(port, base)
            with pytest.raises(AddressInUse):
                await addresses.check_bindable(Address(f"{HOST}:{offer.number}"))
            offer.close()

    run(scenario())


@needs_linux("abstract Unix sockets")
def test_peers_that_never_connect_cannot_keep_a_server_from_starting(go: Run, base: int) -> None:
    async def scenario() -> None:
        async with fixed(base) as port, asyncio.timeout(SOON):
            offer = await offer_of(port, base)
            address = Address(f"{HOST}:{offer.number}")
            starting = asyncio.create_task(addresses.check_bindable(address))
            while not starting.done():  # the offers overlap
                previous, offer = offer, await offer_of(port, base)
                miss(previous)
                await asyncio.sleep(0.001)
            await starting
            offer.close()

            offer = await offer_of(port, base)
            assert offer.number == base + OFFSET
            offer.close()

    go(scenario())


def test_unanswered_offers_never_cost_others_the_fixed_port(base: int) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        async with fixed(base) as port:
            offer = await offer_of(port, base, REMOTE)
            with pytest.MonkeyPatch.context() as patch:
                for _ in range(60):
                    patch.setattr(loop, "time", partial(float, loop.time() + 1))
                    previous, offer = offer, await offer_of(port, base, REMOTE)
                    miss(previous)
                    assert offer.number == base + OFFSET
            (await accept(offer)).abort()
            offer.close()

    asyncio.run(scenario())


def test_key_is_worthless_once_its_port_has_closed(go: Run, base: int) -> None:
    """A late peer reveals the key to the port's next owner, which must not be able to use it."""

    async def scenario() -> None:
        async with (
            fixed(base) as port,
            fixed(base) as neighbor,
            contextlib.AsyncExitStack() as stack,
        ):
            late = await offer_of(port, base)
            stack.callback(late.accepted.cancel)
            port.release(late)

            for owner in (neighbor, port):
                pending = await offer_of(owner, base)
                assert pending.number == late.number
                with pytest.raises(DirectConnectFailed, match="did not accept the key"):
                    (await accept(late)).abort()
                assert not late.accepted.done() and not pending.accepted.done()
                pending.close()

    go(scenario())


def test_mapped_port_gets_an_offer_only_if_it_is_advertised(base: int) -> None:
    async def scenario() -> None:
        async with fixed(base, advertised=Address(f"{HOST}:8400")) as port:
            offer = await offer_of(port, 8400)
            assert offer.number == 8404 and not is_free(base + OFFSET)
            assert "open TCP port 8404 " in await advice(port)
            offer.close()

            assert port.offer(f"{HOST}:9400", HOST) is None
            with socket.create_server((HOST, base + OFFSET)):
                assert port.offer(f"{HOST}:8400", HOST) is None

    run(scenario())


def test_client_connects_directly_through_a_port_mapping(base: int, taken: list[int]) -> None:
    outer = free_base_port(1)

    async def forward(inner: int, *caller: Any) -> None:
        async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                while data := await reader.read(1 << 16):
                    writer.write(data)

        reader, writer = await asyncio.open_connection(HOST, inner)
        await asyncio.gather(copy(caller[0], writer), copy(reader, caller[1]))

    async def scenario() -> None:
        relays: list[asyncio.Task[None]] = []

        def relay(inner: int, *caller: Any) -> None:
            relays.append(asyncio.create_task(forward(inner, *caller)))

        mapping = [
            await asyncio.start_server(partial(relay, base + by), HOST, outer + by)
            for by in (0, OFFSET)
        ]
        async with node_at(outer, bind=Address(f"{HOST}:{base}")) as node, client() as me:
            assert node.address == f"{HOST}:{outer}"
            assert await me.call(node.address, "echo", b"a", timeout=SOON) == b"a"
            await until(lambda: taken)
            assert await me.call(node.address, "echo", b"b", timeout=SOON) == b"b"
        for listener in mapping:
            listener.close()
        await asyncio.gather(*relays)

    run(scenario())
    assert taken == [outer + OFFSET]


def test_only_repeatedly_missed_offers_cause_a_warning(base: int) -> None:
    async def scenario() -> None:
        async with fixed(base) as port:
            for _ in range(5):
                (await offer_of(port, base)).close()  # the client exits at once
                miss(port.offer(f"balancer:{base}", HOST))
                miss(await offer_of(port, base), was_awaited=False)  # it exits while it connects
            assert (port.warning([HOST]), port.offers_missed) == ("", 5)
            for _ in range(RECENT_MISSES):
                assert port.warning([]) == ""
                miss(await offer_of(port, base, REMOTE))
            accepted = await offer_of(port, base)
            (await accept(accepted)).abort()
            accepted.close()

            assert port.warning([HOST]) == (
                f"callers of port {base} fell back from direct connections to gRPC in the last 5 "
                f"minutes, which is slower; open TCP port {base + OFFSET} in the firewall, proxy "
                f"or port mapping for {REMOTE}, or set direct_connections: false"
            )

            accepted = await offer_of(port, base, REMOTE)  # the operator has opened the port
            (await accept(accepted)).abort()
            accepted.close()
            assert port.warning([REMOTE]) == ""

    run(scenario())


def test_a_caller_that_reaches_the_port_but_sends_no_key_is_not_blocked(base: int) -> None:
    """The node is so busy that it has not even accepted the connection when the offer expires."""

    async def scenario() -> None:
        async with fixed(base) as port:
            offer = await offer_of(port, base)
            with socket.create_connection((HOST, offer.number)):
                miss(offer)
                assert (port.warning([HOST]), port.offers_missed) == ("", 1)

    run(scenario())


def test_a_caller_that_uses_another_host_name_gets_the_fixed_port(base: int) -> None:
    async def scenario() -> None:
        async with fixed(base) as port:
            offer = port.offer(f"localhost:{base}", HOST)
            assert offer.number == base + OFFSET
            offer.close()
            assert is_free(offer.number)

    run(scenario())


@pytest.mark.parametrize(
    ("connected_at", "offers", "is_on_grpc", "now", "is_blocked"),
    [
        (None, [], True, 9, False),
        (None, [1], True, 9999, True),
        (None, [1], False, 9, False),
        (0, [1, 2], True, 9, False),
        (0, [1, 2, 3], True, 9999, True),
        (0, [1, 2, 3], False, 9, True),
        (0, [1, 2, 3], False, 9999, False),
        (4, [1, 2, 3], True, 9, False),
    ],
)
def test_evidence_of_a_blocked_host(connected_at, offers, is_on_grpc, now, is_blocked) -> None:
    misses = MissedOffers()
    misses.on_offered(REMOTE)
    if connected_at is not None:
        misses.on_connected(REMOTE, connected_at)
    for offered_at in offers:
        misses.on_offered(REMOTE)
        misses.on_missed(REMOTE, offered_at)

    assert misses.blocked_hosts([REMOTE] * is_on_grpc, now) == [REMOTE] * is_blocked


def test_only_the_most_recent_hosts_are_remembered() -> None:
    misses, hosts = MissedOffers(), [f"{number:05}" for number in range(HOSTS_MAX + 1)]
    for host in hosts:
        misses.on_offered(host)
    for host in hosts:
        misses.on_missed(host, 0)

    assert misses.blocked_hosts(set(hosts), 0) == hosts[1:]
