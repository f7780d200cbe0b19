"""Tests for the safeguards of shared stores that need no background process."""

import socket
from contextlib import chdir
from pathlib import Path

import pytest

import shardkv
from shardkv.cli.connection import _connect_local
from shardkv.datadir import shared_files
from shardkv.node.embedded import GROUP, EmbeddedNode, open_node
from shardkv.node.shared.client import SharedStore
from tests.support.steady_loop import run_steadily


def session_count(node: EmbeddedNode) -> int:
    server = node.assembly.groups[GROUP].server
    return len(list(server.machine.scan_sessions(server.replica.store.reader, 0)))


def test_only_a_shared_node_keeps_the_sessions_of_earlier_clients(tmp_path: Path) -> None:
    """Its clients outlive it, and need their sessions to retry the writes that were in flight."""

    async def main() -> None:
        async with open_node(tmp_path, shards=1, timeout=60, is_shared=True) as node:
            await node.clerk.put("key", "value")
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

    try:
        run_steadily(main())
    finally:
        store.detach()
    assert not (directory / moved).exists()
