"""Tests that clients never take the connections that are reserved for nodes and operators."""

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager

import grpc.aio
import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.accepted_sockets import AcceptedSockets, canonical_peer
from labrpc.grpc.server import connections
from labrpc.grpc.server.connections import PortConnections
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import CLIENT, PortLimits
from shardkv.client.discovery import find_cluster
from tests.support.grpc_services import Shelf, Stub, health
from tests.support.wire import CLUSTER, SOON, client, echo, run, until

LIMITS = PortLimits(connections_max=3, reserved_connections=3)
GET = kv.GetRequest(key=b"k"), kv.GetReply


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(connections, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(connections, "QUIET_SECONDS", 0.02)
    monkeypatch.setattr(connections, "FIRST_CALL_SECONDS", 0.3)


class Port:
    def __init__(self, transport, shelf, stack):
        self.transport, self.shelf, self.stack = transport, shelf, stack
        self.connections = transport.server.in_flight.connections
        self.address = transport.address

    async def channel(self):
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        return await self.stack.enter_async_context(
            grpc.aio.insecure_channel(self.address, options)
        )

    async def admits_an_operator(self):
        info = await find_cluster([self.address], timeout=SOON, retry=False)  # as commands do
        async with client() as operator:
            reply = await operator.call(self.address, "echo", b"a", timeout=SOON)
        return (info.cluster, reply) == (CLUSTER, b"a")


class HeldReads(Shelf):
    async def status(self, request, timeout):
        return kv.StatusReply(cluster=CLUSTER)


@asynccontextmanager
async def serving(address="127.0.0.1:0", limits=LIMITS):
    shelf = HeldReads()
    transport = GrpcTransport(CLUSTER, "n1", address=address, limits=limits)
    transport.serve_kv(shelf)
    transport.serve("echo", echo)
    await transport.start()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(transport.close)
        yield Port(transport, shelf, stack)


async def after_a_call(port):
    await Stub(await port.channel())(*GET)


async def after_a_health_check(port):
    await health(await port.channel())


async def without_a_call(port):
    await (await port.channel()).channel_ready()


async def raw_tcp(port):
    host, _, number = port.address.rpartition(":")
    port.stack.enter_context(socket.create_connection((host, int(number))))


@pytest.mark.long
@pytest.mark.parametrize(
    "leave_idle", [after_a_call, after_a_health_check, without_a_call, raw_tcp]
)
def test_idle_connections_leave_the_reserve_free_and_are_reported(leave_idle, caplog):
    async def scenario():
        async with serving() as port:
            assert port.transport.server.warnings == ()
            for _ in range(6):
                await leave_idle(port)

            await until(lambda: port.connections.closed >= 3)

            assert await port.admits_an_operator()
            (warning,) = port.transport.server.warnings
            assert "its limit of 3 connections" in warning
            assert sum("its limit of 3 connections" in line for line in caplog.messages) == 1

    run(scenario())


def test_port_without_a_reserve_keeps_room_for_peers():
    async def scenario():
        async with serving(limits=PortLimits(connections_max=8, reserved_connections=0)) as port:
            for _ in range(8):
                await raw_tcp(port)

            await until(lambda: port.connections.closed == 2)

            assert await port.admits_an_operator()

    run(scenario())


def test_longest_idle_channel_is_closed_first_and_reconnects(monkeypatch):
    # The port skips a connection on which data is still moving. gRPC's pings and TCP's delayed
    # acknowledgments would then decide the order, so every connection counts as quiet here.
    monkeypatch.setattr(connections, "QUIET_SECONDS", 0.0)
    monkeypatch.setattr("labrpc.grpc.accepted_sockets.unacked_data", lambda _: None)

    async def scenario():
        async with serving() as port:
            # The port records when connections are used once a thread has resolved its address.
            await until(lambda: port.connections._used_at is not None)
            channels = [await port.channel() for _ in range(4)]
            for index in (0, 1, 2, 0, 3):
                await Stub(channels[index])(*GET)

            await until(lambda: channels[1].get_state() is grpc.ChannelConnectivity.IDLE)

            assert port.connections.closed == 1
            await Stub(channels[1])(*GET)

    run(scenario())


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1:0",
        "localhost:0",
        pytest.param("[::1]:0", marks=pytest.mark.skipif(not has_ipv6(), reason="needs IPv6")),
    ],
)
def test_busy_clients_are_limited_and_never_closed(address):
    async def scenario():
        async with serving(address) as port:
            python = GrpcTransport(CLUSTER, CLIENT)
            port.stack.push_async_callback(python.close)
            await python.call(port.address, "echo", b"", timeout=SOON)
            port.shelf.hold.clear()
            stubs = [Stub(await port.channel()) for _ in range(2)]
            calls = [asyncio.create_task(stub(*GET)) for stub in stubs]
            await until(lambda: port.shelf.begun == 2)

            for closed in range(1, 5):
                with pytest.raises(grpc.aio.AioRpcError, match="its limit of 3 clients") as caught:
                    await after_a_call(port)
                assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
                await until(lambda closed=closed: port.connections.closed == closed)
            late = GrpcTransport(CLUSTER, CLIENT)
            with pytest.raises(Refused, match="its limit of 3 clients"):
                await late.call(port.address, "echo", b"", timeout=SOON)
            await late.close()

            assert await port.admits_an_operator()
            calls.append(asyncio.create_task(stubs[0](*GET)))  # its connection is already counted
            await until(lambda: port.shelf.begun == 3)
            port.shelf.hold.set()
            await asyncio.gather(*calls)
            await after_a_call(port)

    run(scenario())


def test_streams_of_nodes_are_never_closed():
    async def scenario():
        async with serving() as port:
            for _ in range(4):
                node = await port.stack.enter_async_context(client())
                await node.call(port.address, "echo", b"", timeout=SOON)
            await raw_tcp(port)  # the newest connection, so it would be the last to go

            await until(lambda: port.connections.closed)

            assert port.connections.closed == 1 and len(port.connections._others) == 4

    run(scenario())


def test_only_connections_accepted_at_the_ports_address_are_found_and_closed():
    async def scenario():
        async with AsyncExitStack() as stack:

            def connection_to(host, port):
                listening = stack.enter_context(socket.create_server((host, port)))
                near = stack.enter_context(socket.create_connection(listening.getsockname()))
                return near, stack.enter_context(listening.accept()[0])

            near, own = connection_to("127.0.0.1", 0)
            number = own.getsockname()[1]
            _, other_port = connection_to("127.0.0.1", 0)
            sockets = await AcceptedSockets.of_port("127.0.0.1", number)
            (found,) = await sockets.find(if_more_than=0)
            assert found.descriptor == own.fileno()
            for host, count in (("127.0.0.2", 0), ("0.0.0.0", 1), ("", 1)):
                bound_there = await AcceptedSockets.of_port(host, number)
                assert len(await bound_there.find(if_more_than=0)) == count

            reused = found._replace(descriptor=other_port.fileno())
            assert not sockets.close_if_quiet(reused, 0)
            if hasattr(socket, "TCP_INFO"):
                assert not sockets.close_if_quiet(found, 3600)
            assert sockets.close_if_quiet(found, 0)
            assert near.recv(1) == b""

    run(scenario())


@pytest.mark.parametrize(
    ("peer", "canonical"),
    [
        ("ipv4:10.0.0.1:5", "ipv4:10.0.0.1:5"),
        ("ipv6:%5B::1%5D:5", "ipv6:[::1]:5"),
        ("ipv6:%5B::ffff:10.0.0.1%5D:5", "ipv4:10.0.0.1:5"),
        ("ipv6:%5Bfe80:0::1%25eth0%5D:5", "ipv6:[fe80::1]:5"),
    ],
)
def test_peer_has_one_spelling(peer, canonical):
    assert canonical_peer(peer) == canonical


def test_warning_ends_when_the_limit_is_no_longer_reached(monkeypatch):
    port = PortConnections(LIMITS)
    port.reject()
    assert "calls rejected: 1" in port.warning

    monkeypatch.setattr(connections, "REPORT_SECONDS", 0.0)

    assert port.warning == ""
