"""Tests for the gRPC transport over Unix domain sockets."""

import socket
from pathlib import Path

import pytest

from labrpc.errors import AddressInUse, CannotListen
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from tests.support.wire import CLUSTER, run

SOON = 10.0


async def echo(body: bytes) -> bytes:
    return body


def listener(address: Address) -> GrpcTransport:
    transport = GrpcTransport(CLUSTER, "listener", address=address)
    transport.serve("echo", echo)
    return transport


async def ask(address: Address) -> None:
    asking = GrpcTransport(CLUSTER, "asking")
    assert await asking.call(address, "echo", b"hello", timeout=SOON) == b"hello"
    await asking.close()


def test_call_works_over_a_socket_in_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)

    async def scenario() -> None:
        transport = listener(Address("unix:s"))
        assert await transport.start() == "unix:s"
        await ask(Address("unix:s"))
        await transport.close()

    run(scenario())
    assert not (tmp_path / "s").exists(), "closing must remove the socket file"


def test_socket_with_a_live_listener_is_not_replaced(tmp_path: Path) -> None:
    """gRPC by itself would silently replace the socket."""
    address = Address(f"unix:{tmp_path}/s")

    async def scenario() -> None:
        first, second = listener(address), listener(address)
        await first.start()
        with pytest.raises(AddressInUse):
            await second.start()
        await second.close()
        await ask(address)
        await first.close()

    run(scenario())


def test_stale_socket_of_a_killed_process_is_replaced(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as left_behind:
        left_behind.bind(str(tmp_path / "s"))
    address = Address(f"unix:{tmp_path}/s")

    async def scenario() -> None:
        transport = listener(address)
        await transport.start()
        await ask(address)
        await transport.close()

    run(scenario())


@pytest.mark.parametrize("path", ["", "x" * 108, "no/such/directory/s"])
def test_invalid_socket_path_raises_cannot_listen(path: str) -> None:
    async def scenario() -> None:
        transport = listener(Address(f"unix:{path}"))
        with pytest.raises(CannotListen):
            await transport.start()
        await transport.close()

    run(scenario())
