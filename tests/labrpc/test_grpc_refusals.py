"""Tests for gRPC rejections: limits, incompatible peers, malformed input and a port in use."""

import asyncio
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from grpc._cython import cygrpc

from labrpc.errors import AddressInUse, CannotListen, Refused, Unknown, Unreachable
from labrpc.grpc import handshake, options
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.client import dialer
from labrpc.grpc.client.client import EXCHANGE
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, CLIENT, PortLimits
from labrpc.transport import Address
from tests.support.wire import (
    CLUSTER,
    SOON,
    Fake,
    Gate,
    client,
    echo,
    outcome,
    run,
    server,
    until,
)


@pytest.mark.parametrize(
    ("limits", "bound"),
    [
        (PortLimits(connection_operations_max=2), "2 in-flight operations per connection"),
        (PortLimits(connection_bytes_max=25), "25 in-flight bytes per connection"),
        (PortLimits(node_operations_max=2), "2 in-flight operations per node"),
    ],
)
def test_calls_over_the_limit_are_rejected_with_a_hint(limits: PortLimits, bound: str) -> None:
    async def scenario() -> None:
        gate = Gate()
        async with server(slow=gate, limits=limits) as peer, client() as me:
            taken = [
                asyncio.create_task(me.call(peer.address, "slow", bytes(10), timeout=SOON))
                for _ in range(2)
            ]
            await until(lambda: gate.begun == 2)

            with pytest.raises(Refused) as caught:
                await me.call(peer.address, "slow", bytes(10), timeout=SOON)

            assert caught.value.code == "RESOURCE_EXHAUSTED"
            assert (
                caught.value.message
                == f"reached the limit of {bound}; retry in 100 ms, or on another node"
            )
            assert (peer.server.in_flight.operations, peer.server.in_flight.refused) == (2, 1)
            gate.open.set()
            assert await asyncio.gather(*taken) == [bytes(10)] * 2
            assert await me.call(peer.address, "slow", bytes(10), timeout=SOON) == bytes(10)
            await until(lambda: peer.server.in_flight.operations == 0)

    run(scenario())


def test_single_large_call_is_admitted_despite_the_byte_limit() -> None:
    async def scenario() -> None:
        limits = PortLimits(connection_bytes_max=1)
        async with server(echo=echo, limits=limits) as peer, client() as me:
            assert await me.call(peer.address, "echo", b"large", timeout=SOON) == b"large"

    run(scenario())


def test_connection_over_the_limit_is_not_served() -> None:
    async def scenario() -> None:
        limits = PortLimits(connections_max=1, reserved_connections=0)
        async with server(echo=echo, limits=limits) as peer, client() as me, client() as other:
            await me.call(peer.address, "echo", b"", timeout=SOON)

            end = await outcome(other.call(peer.address, "echo", b"", timeout=1))

            assert end is Unreachable
            assert await me.call(peer.address, "echo", b"a", timeout=SOON) == b"a"

    run(scenario())


def test_another_cluster_is_refused_with_both_ids() -> None:
    async def scenario() -> None:
        async with server(echo=echo) as peer, client(cluster=b"\xff" * 16) as stranger:
            with pytest.raises(Refused) as caught:
                await stranger.call(peer.address, "echo", b"", timeout=SOON)

            assert caught.value.code == "FAILED_PRECONDITION"
            assert caught.value.message == (
                f"cluster id mismatch: 'client' belongs to cluster {'ff' * 16}, "
                f"'server' to cluster {CLUSTER.hex()}"
            )

    run(scenario())


def test_server_rejects_an_incompatible_version_and_names_both(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        async with server() as peer, grpc.aio.insecure_channel(peer.address) as channel:
            stream: Any = channel.stream_stream(EXCHANGE.method)()
            hello = wire.Hello(cluster=CLUSTER, version=7, sender="newer")
            await stream.write(wire.Requests(hello=hello).SerializeToString())
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await stream.read()

            assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
            assert caught.value.details() == (
                "protocol version mismatch: 'newer' speaks version 7, "
                f"'server' speaks versions 2 to 3; {handshake.UPGRADE_ADVICE}"
            )

    run(scenario())


@pytest.mark.parametrize(
    ("oldest", "newest", "said"),
    [
        pytest.param(1, 2, "", id="the version before"),
        pytest.param(3, 4, "", id="the next version still speaks ours"),
        pytest.param(0, 2, "", id="a peer that names no oldest one speaks one version"),
        pytest.param(4, 5, "speaks versions 4 to 5, ", id="two versions on, ours is forgotten"),
        pytest.param(0, 4, "speaks version 4, ", id="only the next one"),
        pytest.param(0, 1, "speaks version 1, ", id="one before ours"),
    ],
)
def test_handshake_requires_a_common_protocol_version(oldest: int, newest: int, said: str) -> None:
    hello = wire.Hello(cluster=CLUSTER, version=newest, oldest=oldest, sender="other")
    reason = handshake.Identity(CLUSTER, "me").mismatch(hello)
    if said:
        assert reason == (
            f"protocol version mismatch: 'other' {said}'me' speaks versions 2 to 3; "
            f"{handshake.UPGRADE_ADVICE}"
        )
    else:
        assert reason is None


@pytest.mark.parametrize(
    ("sender", "advice"), [(CLIENT, "upgrade the client"), ("n2", "stop all nodes")]
)
def test_a_caller_of_version_2_needs_the_handshake_of_0_9(sender: str, advice: str) -> None:
    def reason(**flags: bool) -> str | None:
        return handshake.outdated_caller(wire.Hello(version=2, oldest=1, sender=sender, **flags))

    assert advice in reason(upgrade=True)
    assert reason(heartbeats=True) is reason(additional=True) is None


def test_newer_peer_accepts_us_while_it_supports_our_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ours = handshake.Identity(CLUSTER, "old").hello()
    monkeypatch.setattr(handshake, "PROTOCOL_VERSION", 4)
    newer = handshake.Identity(CLUSTER, "new")
    assert newer.mismatch(ours) is None
    monkeypatch.setattr(handshake, "PROTOCOL_OLDEST", 4)
    assert newer.mismatch(ours) == (
        "protocol version mismatch: 'old' speaks versions 2 to 3, 'new' speaks version 4; "
        f"{handshake.UPGRADE_ADVICE}"
    )


def test_rejection_of_a_huge_hello_has_a_short_message() -> None:
    """The message is sent in a gRPC header, and headers have their own size limit."""

    async def scenario() -> None:
        async with server() as peer, grpc.aio.insecure_channel(peer.address) as channel:
            stream: Any = channel.stream_stream(EXCHANGE.method)()
            hello = wire.Hello(cluster=bytes(100_000), version=3, sender="\n" * 1_000_000)
            await stream.write(wire.Requests(hello=hello).SerializeToString())
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await stream.read()

            assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
            assert len(caught.value.details() or "") < 512

    run(scenario())


def test_client_rejects_an_incompatible_version_and_names_both() -> None:
    """A server of another version may not check, so the client checks before it sends anything."""

    async def lax(_: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        await context.read()
        hello = wire.Hello(cluster=CLUSTER, version=0, sender="older")
        await context.write(wire.Answers(hello=hello).SerializeToString())
        await context.read()

    async def scenario() -> None:
        async with Fake(lax) as address, client() as me:
            with pytest.raises(
                Refused, match="'older' speaks version 0, 'client' speaks versions 2 to 3"
            ):
                await me.call(address, "echo", b"", timeout=SOON)

    run(scenario())


def test_client_limit_reserves_connections_for_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A thousand web workers must not use up the connections and leave nodes and operators with
    `Socket closed`."""
    monkeypatch.setattr(dialer, "OVERLOAD_BACKOFF_SECONDS", 0.05)

    async def scenario() -> None:
        limits = PortLimits(connections_max=2, reserved_connections=2)
        async with server(limits=limits, echo=echo) as peer:
            clerks = [GrpcTransport(CLUSTER, CLIENT) for _ in range(3)]
            node = GrpcTransport(CLUSTER, "n2")
            for clerk in clerks[:2]:
                assert await clerk.call(peer.address, "echo", b"a", timeout=SOON) == b"a"
            for _ in range(10):  # repeated attempts must not use up the reserved connections
                with pytest.raises(Refused, match="its limit of 2 clients"):
                    await clerks[2].call(peer.address, "echo", b"a", timeout=SOON)
                await asyncio.sleep(0.02)
            assert await node.call(peer.address, "echo", b"a", timeout=SOON) == b"a"

            await clerks[0].close()

            async with asyncio.timeout(SOON):
                while await outcome(clerks[2].call(peer.address, "echo", b"", timeout=1)) != b"":  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            await asyncio.gather(*(end.close() for end in (*clerks[1:], node)))

    run(scenario())


@pytest.mark.parametrize(("port", "lent"), [(7400, False), (32767, False), (40_000, True)])
def test_address_in_use_error_flags_ephemeral_ports(port: int, lent: bool) -> None:
    """An outgoing connection may hold an ephemeral port, so there may be no listener to stop."""
    assert ("outgoing connection" in str(AddressInUse(f"127.0.0.1:{port}"))) is lent


def test_all_channel_options_exist_in_grpc() -> None:
    """gRPC silently ignores an option whose name is misspelled."""
    library = Path(cygrpc.__file__).read_bytes()
    given = {name for name, _ in (*options.CLIENT, *options.server(PortLimits()))}

    assert sorted(name for name in given if name.encode() not in library) == []


def test_port_in_use_raises_address_in_use() -> None:
    async def scenario() -> None:
        async with server(echo=echo) as peer:
            second = GrpcTransport(CLUSTER, "second", address=peer.address)
            with pytest.raises(AddressInUse, match=peer.address):
                await second.start()
            everywhere = Address("0.0.0.0:" + peer.address.rpartition(":")[2])
            third = GrpcTransport(CLUSTER, "third", address=everywhere)
            with pytest.raises(AddressInUse):
                await third.start()
            await asyncio.gather(second.close(), third.close())

    run(scenario())


@pytest.mark.parametrize("address", ["", "7000", "host", "127.0.0.1:65536", "a:b", "192.0.2.1:0"])
def test_invalid_address_raises_cannot_listen(address: str) -> None:
    async def scenario() -> None:
        transport = GrpcTransport(CLUSTER, "me", address=Address(address))
        with pytest.raises(CannotListen):
            await transport.start()
        await transport.close()

    run(scenario())


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x00" * 4096,
        b"\x16\x03\x01\x02\x00\x01",
        b"GET / HTTP/1.1\r\n\r\n",
        b"*1\r\n$4\r\nPING\r\n",
    ],
    ids=["zeros", "TLS", "HTTP/1.1", "Redis"],
)
def test_garbage_closes_only_that_connection(garbage: bytes) -> None:
    async def scenario() -> None:
        async with server(echo=echo) as peer, client() as me:
            host, _, port = peer.address.rpartition(":")
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(garbage)
            writer.write_eof()
            async with asyncio.timeout(10):
                try:
                    while await reader.read(4096):
                        pass
                except ConnectionResetError:
                    pass  # a reset also counts as closed
            writer.close()

            assert await me.call(peer.address, "echo", b"a", timeout=SOON) == b"a"

    run(scenario())


HELLO = wire.Requests(hello=wire.Hello(cluster=CLUSTER, version=3)).SerializeToString()


@pytest.mark.parametrize(
    ("messages", "text"),
    [
        ([b"\xff\xff\xff"], "malformed handshake message"),
        ([b""], "the first message must contain a Hello"),
        ([HELLO, b"\xff\xff\xff"], "malformed message"),
        (
            [HELLO, wire.Requests(requests=[wire.Request()] * 1025).SerializeToString()],
            "too many requests in one message: 1025",
        ),
    ],
)
def test_protocol_violation_ends_the_stream(messages: list[bytes], text: str) -> None:
    assert BATCH_ITEMS_MAX == 1024

    async def scenario() -> None:
        async with server(echo=echo) as peer, grpc.aio.insecure_channel(peer.address) as channel:
            stream: Any = channel.stream_stream(EXCHANGE.method)()
            for message in messages:
                await stream.write(message)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                while await stream.read() is not grpc.aio.EOF:
                    pass

            assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            assert caught.value.details() == text

    run(scenario())


@pytest.mark.parametrize(
    "answers",
    [b"\xff\xff\xff", wire.Answers(answers=[wire.Answer(id=99)] * 2).SerializeToString()],
    ids=["a broken message ends the connection", "an answer to nobody is dropped"],
)
def test_malformed_response_gives_an_unknown_outcome(answers: bytes) -> None:
    async def mad(_: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
        await context.read()
        hello = handshake.Identity(CLUSTER, "mad").hello()
        await context.write(wire.Answers(hello=hello).SerializeToString())
        await context.read()
        await context.write(answers)
        await context.read()

    async def scenario() -> None:
        async with Fake(mad) as address, client() as me:
            assert await outcome(me.call(address, "echo", b"", timeout=0.3)) is Unknown

    run(scenario())


def test_body_size_is_limited_to_4_mib() -> None:
    async def scenario() -> None:
        async with server(echo=echo) as peer, client() as me:
            largest = bytes(BODY_BYTES_MAX)
            assert await me.call(peer.address, "echo", largest, timeout=SOON) == largest

            with pytest.raises(Refused, match="INVALID_ARGUMENT: request too large: 4194305 bytes"):
                await me.call(peer.address, "echo", largest + b"x", timeout=SOON)

            assert await me.call(peer.address, "echo", b"a", timeout=SOON) == b"a"

    run(scenario())
