"""Tests that gRPC's C core stops reading a suspended connection."""

import asyncio
import sys

import grpc.aio
import pytest

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.accepted_sockets import AcceptedSockets
from labrpc.grpc.server.suspended_sockets import SuspendedSockets
from labrpc.grpc.transport import GrpcTransport
from tests.support.grpc_services import Shelf, Stub
from tests.support.wire import CLUSTER, run, until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux suspends connections"),
]


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
@pytest.mark.parametrize("reset", [False, True])
def test_unread_calls_run_after_a_release_but_not_after_a_reset(host, reset):
    async def scenario():
        shelf = Shelf()
        transport = GrpcTransport(CLUSTER, "n1", address=f"{host}:0")
        transport.serve_kv(shelf)
        address = await transport.start()
        port = int(address.rpartition(":")[2])
        sockets = SuspendedSockets(await AcceptedSockets.of_port(host.strip("[]"), port))
        async with grpc.aio.insecure_channel(address) as channel:

            def put(key):
                request = kv.PutRequest(key=key, value=bytes(1000))
                return asyncio.create_task(Stub(channel)(request, kv.PutReply))

            shelf.hold.clear()
            running = put(b"running")
            await until(lambda: shelf.begun)
            (peer,) = sockets.peers()
            assert transport.server.in_flight.connections.calls_of(peer) == 1
            sockets.suspend(peer)
            shelf.hold.set()
            await running

            # A read that gRPC had scheduled before the suspension may still take a call.
            for key in (b"first", b"second", b"third"):
                unread = put(key)
                await until(lambda call=unread: call.done() or sockets.unread_bytes(peer) > 1000)
                await asyncio.wait([unread], timeout=0.05)
                if not unread.done():
                    break
            assert not unread.done()
            sockets.release(peer, reset=reset)
            await asyncio.wait([unread])

            assert (unread.exception() is not None) == reset
            if reset:  # gRPC fails the call before it takes the connection out of use.
                await until(lambda: channel.get_state() != grpc.ChannelConnectivity.READY)
            await put(b"later")
            assert (key in shelf.rows) != reset
        await transport.close()

    run(scenario())
