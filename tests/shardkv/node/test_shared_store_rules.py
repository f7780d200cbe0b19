"""Tests for the safeguards of shared stores that need no background process."""

import asyncio
import os
import socket
from contextlib import chdir, closing
from pathlib import Path

import pytest

import shardkv
from labrpc.errors import Refused, RpcError, Unreachable
from labrpc.sim.loop import run
from labrpc.system.descriptors import descriptors_of
from shardkv.cli.connection import _connect_local
from shardkv.datadir import shared_files
from shardkv.datadir.shared_files import DirectoryLock
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.embedded.shared.client import RETRY_SECONDS, START_SECONDS, SharedStore
from shardkv.embedded.shared.server import serving
from shardkv.embedded.single_node import GROUP, EmbeddedNode, open_node
from shardkv.protocol.admin import STATUS, Compacted, Empty, NodeStatus, rpc_handler
from shardkv.protocol.monitoring import DETAILS, DetailsRequest, NodeDetails
from tests.support.steady_loop import SteadyLoop, run_steadily


def session_count(node: EmbeddedNode) -> int:
    server = node.assembly.groups[GROUP].server
    return len(list(server.machine.scan_sessions(server.replica.store.reader, 0)))


def test_only_a_shared_node_keeps_the_sessions_of_earlier_clients(tmp_path: Path) -> None:
    """Its clients outlive it, and need their sessions to retry the writes that were in flight."""

    async def main() -> None:
        async with open_node(tmp_path, shards=1, timeout=60, is_shared=True) as node:
            await node.store.put("key", "value")
        async with open_node(tmp_path, is_shared=True) as node:
            assert session_count(node) == 1
        async with open_node(tmp_path) as node:
            assert session_count(node) == 0

    run_steadily(main())


@pytest.mark.parametrize("name", ["missing", "."], ids=["missing", "empty"])
def test_a_mistyped_directory_endpoint_creates_nothing(tmp_path: Path, name: str) -> None:
    async def connect_as_command() -> None:
        async with _connect_local(tmp_path / name, "backup"):
            pass

    with pytest.raises(shardkv.InvalidArgument, match="contains no store"):
        shardkv.connect(tmp_path / name).close()
    with pytest.raises(shardkv.InvalidArgument, match="contains no store"):
        run_steadily(connect_as_command())

    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("moved", [".", "node.yaml"], ids=["directory", "contents"])
def test_a_reconnecting_client_does_not_replace_a_lost_store(tmp_path: Path, moved: str) -> None:
    directory = tmp_path / "store"
    store = SharedStore.to_open(directory, None)

    async def main() -> None:
        # A listening socket and the node's files are all that `attach` needs.
        assert store._try_to_join()
        (directory / "node.yaml").touch()
        shared_files.NodeInfo(0, "00" * 16, 1, shardkv.__version__).write(directory)
        with socket.socket(socket.AF_UNIX) as listener, chdir(directory / shared_files.DIRECTORY):
            listener.bind(shared_files.SOCKET)
            listener.listen()
            await store.attach("client")
        (directory / moved).rename(tmp_path / "moved")

        with pytest.raises(OSError, match="contains no store"):
            (await store._open_socket(0)).close()
        if moved != ".":
            with closing(DirectoryLock.of_node(directory)) as node:
                assert node.try_exclusive(), "no client could start a node for the repaired store"

    try:
        run_steadily(main())
    finally:
        store.detach()
    assert not (directory / moved).exists()


def test_an_in_memory_store_cannot_be_shared() -> None:
    with pytest.raises(shardkv.InvalidArgument, match="cannot be shared"):
        SharedStore.to_open(":memory:", None)


def test_a_served_node_checks_the_shards_and_answers_the_calls_of_commands(tmp_path: Path) -> None:
    store = SharedStore.to_open(tmp_path, 1)

    async def main() -> None:
        async with open_node(tmp_path, shards=1, timeout=60, is_shared=True) as node:
            shared_files.create(tmp_path, os.geteuid(), os.getegid())
            with chdir(tmp_path / shared_files.DIRECTORY):
                async with serving(node, tmp_path):
                    with pytest.raises(shardkv.InvalidArgument, match="not 2"):
                        await SharedStore.to_open(tmp_path, 2).attach("client")
                    cluster, new_transport = await store.attach("client")
                    transport, to = new_transport(), store.ADDRESS
                    try:
                        status = await call_node(transport, to, STATUS, NodeStatus, seconds=60)
                        request = DetailsRequest(locks=1)
                        await call_node(transport, to, DETAILS, NodeDetails, request, seconds=60)
                    finally:
                        await transport.close()
            assert status.cluster == cluster == node.cluster

    try:
        run_steadily(main())
    finally:
        store.detach()


def test_a_failed_start_is_reported_for_a_while_before_the_next_attempt(tmp_path: Path) -> None:
    store = SharedStore(tmp_path)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SteadyLoop)
        with pytest.raises(OSError, match="contains no store"):
            await store._open_socket(0)
        (tmp_path / "node.yaml").touch()
        shared_files.create(tmp_path, os.geteuid(), os.getegid())
        with socket.socket(socket.AF_UNIX) as listener, chdir(tmp_path / shared_files.DIRECTORY):
            listener.bind(shared_files.SOCKET)
            listener.listen()
            with pytest.raises(OSError, match="contains no store"):
                (await store._open_socket(0)).close()
            assert "contains no store" in store.outage()

            loop.advance(RETRY_SECONDS)
            (await store._open_socket(0)).close()
            assert store.outage() == ""

    try:
        run_steadily(main())
    finally:
        store.detach()


def test_waiting_for_a_stuck_node_times_out_and_leaks_no_descriptor(tmp_path: Path) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SteadyLoop)
        loop.call_soon(loop.advance, START_SECONDS)
        await SharedStore.to_open(tmp_path, None).attach("client")

    files = tmp_path / shared_files.DIRECTORY
    shared_files.create(tmp_path, os.geteuid(), os.getegid())
    with closing(DirectoryLock.of_node(tmp_path)) as node:
        assert node.try_exclusive()
        with pytest.raises(shardkv.Unavailable, match="did not start within"):
            run_steadily(main())
    assert not any(map(descriptors_of, (files, files / shared_files.CLIENTS)))


class CompactingNode:
    """A transport on which calls fail with the given errors, and then free 7 bytes."""

    def __init__(self, *errors: RpcError) -> None:
        self._errors = list(errors)

    async def call(self, to: str, method: str, body: bytes, *, timeout: float) -> bytes:
        assert timeout > 0
        if self._errors:
            raise self._errors.pop()
        return await rpc_handler(Empty, self._compact)(body)

    async def _compact(self, _: Empty) -> Compacted:
        return Compacted(10, 3)


def test_a_compaction_is_retried_only_while_a_new_node_may_be_starting(tmp_path: Path) -> None:
    store, restart = SharedStore(tmp_path), [Unreachable("no node")] * 5

    assert run(store.compact(CompactingNode(*restart), None)) == 7
    with pytest.raises(shardkv.Unavailable, match="no node"):
        run(store.compact(CompactingNode(*restart), 3 * RETRY_SECONDS))
    with pytest.raises(shardkv.Unavailable, match="disk failure"):
        run(store.compact(CompactingNode(Refused("INTERNAL", "disk failure")), None))


def test_a_direct_connection_uses_its_own_socket(tmp_path: Path) -> None:
    shared_files.create(tmp_path, os.geteuid(), os.getegid())
    with socket.socket(socket.AF_UNIX) as listener, chdir(tmp_path / shared_files.DIRECTORY):
        listener.bind(f"{shared_files.SOCKET}.1")
        listener.listen()
        with run_steadily(SharedStore(tmp_path)._open_socket(1)) as connection:
            assert connection.getpeername() == listener.getsockname()
