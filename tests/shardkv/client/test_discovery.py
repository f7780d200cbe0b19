"""Tests for discovering a cluster from a list of addresses, on real sockets."""

import asyncio
import math
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NoReturn

import pytest

import shardkv
from labrpc.errors import Refused, Unreachable
from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.grpc.transport import GrpcTransport
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv import aio
from shardkv.client import discovery
from shardkv.client.discovery import ClusterMismatch, find_cluster
from shardkv.client.internals import internals_of
from shardkv.errors import InvalidArgument, ShardKVError, Unavailable
from shardkv.settings.tls import TlsFiles
from tests.support.ports import free_port
from tests.support.steady_loop import run_steadily

ONE, OTHER = b"1" * 16, b"2" * 16
DEAD = f"127.0.0.1:{free_port()}"


class Speaks:
    """A node that only reports its cluster ID."""

    def __init__(self, cluster: bytes, *groups: kv.GroupStatus) -> None:
        self._cluster = cluster
        self._groups = groups

    async def authorize(self, method: str, asking: object) -> "Speaks":
        return self

    async def status(self, request: kv.StatusRequest, timeout: float) -> kv.StatusReply:
        return kv.StatusReply(cluster=self._cluster, groups=self._groups)

    def __getattr__(self, name: str) -> Callable[..., Awaitable[NoReturn]]:
        async def never(*_: object) -> NoReturn:
            raise AssertionError(f"{name} is never asked")

        return never


@asynccontextmanager
async def node_of(cluster: bytes, *groups: kv.GroupStatus) -> AsyncIterator[Address]:
    transport = GrpcTransport(cluster, "n", address=Address("127.0.0.1:0"))
    transport.serve_kv(Speaks(cluster, *groups))
    try:
        yield await transport.start()
    finally:
        await transport.close()


def test_a_new_client_knows_the_leaders_among_its_endpoints() -> None:
    def roles(*names: str) -> list[kv.GroupStatus]:
        return [kv.GroupStatus(gid=gid, role=name) for gid, name in enumerate(names)]

    async def scenario() -> None:
        async with (
            node_of(ONE, *roles("follower", "leader")) as first,
            node_of(ONE, *roles("leader", "follower")) as second,
            shardkv.aio.connect([first, second]) as store,
        ):
            shared = internals_of(store).engine.shared

            assert (shared.view.controller.leader, shared.leaders.known) == (second, {1: first})

    run_steadily(scenario())


def test_dead_addresses_are_skipped() -> None:
    async def scenario() -> None:
        async with node_of(ONE) as node:
            assert await find_cluster([DEAD, node], timeout=5) == ClusterInfo(ONE)

    run_steadily(scenario())


def test_discovery_error_text_is_independent_of_failure_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`ctl wait` prints its reason for waiting whenever the text changes."""
    pauses = {"a:1": 0.0, "b:1": 0.02}

    async def refuses(address: Address, **_: object) -> NoReturn:
        await asyncio.sleep(pauses[address])
        raise Unreachable("refused")

    monkeypatch.setattr(discovery, "fetch_cluster_info", refuses)
    said = set()
    for _ in range(2):
        with pytest.raises(Unavailable) as nobody:
            run_steadily(find_cluster(["a:1", "b:1"], timeout=5, retry=False))
        said.add(str(nobody.value))
        pauses = {"a:1": 0.02, "b:1": 0.0}

    assert said == {"no node is reachable: a:1: refused; b:1: refused"}


class Starts:
    """Nodes that refuse connections until their start time, and then respond in half a second."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **after: float) -> None:
        self._after = after
        self.asked = 0
        monkeypatch.setattr(discovery, "fetch_cluster_info", self.cluster_at)

    async def cluster_at(self, address: Address, *, timeout: float, tls: object) -> ClusterInfo:
        self.asked += 1
        now = asyncio.get_running_loop().time()
        if now < self._after[address.partition(":")[0]]:
            raise Unreachable(f"{address} cannot be reached: Connection refused")
        async with asyncio.timeout(timeout):
            await asyncio.sleep(0.5)
        return ClusterInfo(ONE)


def test_nodes_that_start_later_are_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """An application's container may be ready long before the store is."""

    async def main() -> float:
        assert await find_cluster(["a:1", "b:1"], timeout=60) == ClusterInfo(ONE)
        return asyncio.get_running_loop().time()

    nodes = Starts(monkeypatch, a=50.0, b=math.inf)

    assert run(main(), seed=1) < 52
    assert nodes.asked < 150, "the client must back off between attempts"


def test_discovery_retries_until_timeout_if_no_node_starts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> float:
        with pytest.raises(Unavailable, match="Connection refused"):
            await find_cluster(["a:1"], timeout=60)
        return asyncio.get_running_loop().time()

    Starts(monkeypatch, a=math.inf)

    assert 59 < run(main(), seed=1) <= 60


def test_permanent_discovery_error_fails_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuses(address: Address, **_: object) -> NoReturn:
        raise Refused("UNAUTHENTICATED", "its certificate has expired")

    async def main() -> float:
        with pytest.raises(Unavailable, match="expired"):
            await find_cluster(["a:1"], timeout=60)
        return asyncio.get_running_loop().time()

    monkeypatch.setattr(discovery, "fetch_cluster_info", refuses)

    assert run(main(), seed=1) < 1


def test_addresses_of_two_clusters_are_refused() -> None:
    async def scenario() -> None:
        async with node_of(ONE) as one, node_of(OTHER) as other:
            with pytest.raises(ClusterMismatch) as refused:
                await find_cluster([one, other], timeout=5)
        assert str(refused.value).startswith("cluster id mismatch: ")
        for address, cluster in ((one, ONE), (other, OTHER)):
            assert address in str(refused.value)
            assert cluster.hex() in str(refused.value)

    run_steadily(scenario())


def test_discovery_rejects_node_without_a_cluster() -> None:
    async def scenario() -> None:
        async with node_of(b"") as node:
            with pytest.raises(Unavailable, match="responds, but does not belong to a cluster"):
                await find_cluster([node], timeout=0.5)

    run_steadily(scenario())


def test_discovery_error_identifies_a_non_client_port() -> None:
    """A node has three ports, and `shardkv up` prints two of them."""

    async def http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n")
        writer.close()

    async def main() -> None:
        server = await asyncio.start_server(http, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        with pytest.raises(Unavailable, match="speaks HTTP/1, so it is not a node's client port"):
            await find_cluster([f"127.0.0.1:{port}"], timeout=5.0)
        server.close()
        peers = GrpcTransport(ONE, "n", address=Address("127.0.0.1:0"))
        try:
            with pytest.raises(Unavailable, match="has no client service"):
                await find_cluster([await peers.start()], timeout=5.0)
        finally:
            await peers.close()

    run_steadily(main())


def test_client_cancelled_during_close_leaks_no_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A timeout around `async with` can cancel the close. The connections, and the tasks that own
    them, must still be closed."""

    async def use(node: Address, leaving: asyncio.Event) -> None:
        async with aio.connect(node) as store:
            with suppress(Unavailable):
                await store.get("a", timeout=0.1)
            leaving.set()

    async def main() -> None:
        async with node_of(ONE) as node:
            for turns in range(4):
                leaving = asyncio.Event()
                client = asyncio.create_task(use(node, leaving))
                await leaving.wait()
                for _ in range(turns):
                    await asyncio.sleep(0)
                client.cancel()
                await asyncio.wait([client])
                assert len(closed) == turns + 1

    closed: list[GrpcTransport] = []
    close = GrpcTransport.close

    async def to_its_end(self: GrpcTransport) -> None:
        await close(self)
        closed.append(self)

    monkeypatch.setattr(GrpcTransport, "close", to_its_end)
    run_steadily(main())


@pytest.mark.parametrize("text", ["127.0.0.1", "http://127.0.0.1:7400", "127.0.0.1:7400,n1"])
def test_malformed_endpoint_fails_fast(text: str) -> None:
    async def main() -> None:
        with pytest.raises(InvalidArgument, match="must be HOST:PORT"):
            async with aio.connect(text):
                pass

    run_steadily(main())


@pytest.mark.parametrize("endpoints", [None, b"127.0.0.1:7400", 7400, [b"127.0.0.1:7400"]])
def test_non_string_endpoint_raises_invalid_argument(endpoints: Any) -> None:
    async def main() -> None:
        with pytest.raises(InvalidArgument, match="must be a HOST:PORT string"):
            async with aio.connect(endpoints):
                pass

    run_steadily(main())


def test_missing_certificates_raise_invalid_argument(tmp_path: Path) -> None:
    """docs/python.md promises that every error is a `ShardKVError`."""

    async def main() -> None:
        with pytest.raises(InvalidArgument, match="missing"):
            async with aio.connect("127.0.0.1:7400", tls=TlsFiles(tmp_path / "missing")):
                pass

    run_steadily(main())


@pytest.mark.parametrize(
    ("timeout", "said"),
    [
        (None, "InvalidArgument: timeout must be a number of seconds, not NoneType"),
        (math.nan, "InvalidArgument: timeout must be a number of seconds, not NaN"),
        (0, "Unavailable: timeout of 0 s leaves no time"),
        pytest.param(
            1,
            f"Unavailable: no node is reachable: {DEAD}: cannot be reached: Connection refused",
            id="valid",
        ),
    ],
)
def test_invalid_timeout_is_reported_as_an_argument_error(
    tmp_path: Path, timeout: Any, said: str
) -> None:
    """An invalid timeout must not look like an unresponsive node, or fail only in later
    operations."""
    with pytest.raises(ShardKVError) as refused:
        shardkv.connect(DEAD, timeout=timeout)
    assert f"{type(refused.value).__name__}: {refused.value}".startswith(said)

    if timeout != 1:
        with pytest.raises(type(refused.value)):
            shardkv.open(tmp_path / "store", timeout=timeout)
        assert not (tmp_path / "store").exists()


def test_unresponsive_node_does_not_extend_discovery_timeout() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(Unavailable) as refused:
            run_steadily(asyncio.wait_for(find_cluster([address, DEAD], timeout=0.5), 5))

    assert address in str(refused.value)
    assert DEAD in str(refused.value)


@pytest.mark.parametrize("resets", [False, True])
def test_port_that_drops_connections_is_retried_even_without_retry(resets, monkeypatch):
    """gRPC drops connections while its port is full, until the node has closed idle ones."""
    attempts = []

    def drop(_, writer):
        if resets:
            linger = struct.pack("ii", 1, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        writer.transport.abort()

    async def full_at_first(address, **options):
        attempts.append(address)
        return ClusterInfo(ONE) if len(attempts) > 1 else await fetch(address, **options)

    fetch = discovery.fetch_cluster_info
    monkeypatch.setattr(discovery, "fetch_cluster_info", full_at_first)

    async def main():
        async with await asyncio.start_server(drop, "127.0.0.1", 0) as port:
            address = f"127.0.0.1:{port.sockets[0].getsockname()[1]}"
            assert (await find_cluster([address], timeout=10, retry=False)).cluster == ONE
        attempts.clear()
        with pytest.raises(Unavailable, match="refused"):
            await find_cluster([DEAD], timeout=10, retry=False)

    run_steadily(main())
