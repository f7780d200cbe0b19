"""Tests for the rules by which a running node follows its secret files."""

import asyncio
import os
from functools import partial
from pathlib import Path

import pytest

from shardkv.datadir import node_secret
from shardkv.node.auth.secret_reloader import OVERLAP_SECONDS, SETTLE_SECONDS, SecretReloader
from shardkv.settings.values import ConfigError
from tests.support.one_node import in_virtual_time

OLD, NEW = b"01" * 32, b"23" * 32


class Node:
    def __init__(self, directory: Path) -> None:
        self.main, self.second = directory / "node.secret", directory / "node.secret.accepted"
        self.main.write_bytes(OLD)
        self.peer_accepts = {OLD, NEW}
        self.is_peer_down = False
        self.states: list[tuple[bytes, ...]] = []
        self.secrets = SecretReloader(
            partial(node_secret.read, directory),
            partial(node_secret.read_accepted, directory),
            self._rejecting,
            lambda: self.states.append((self.secrets.current, *self.secrets.accepted)),
        )

    async def _rejecting(self, secret: bytes) -> list[str] | None:
        if self.is_peer_down:
            return None
        return [] if secret in self.peer_accepts else ["n2"]


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@in_virtual_time
async def test_a_hurried_rotation_leaves_the_peers_time_to_switch(node: Node) -> None:
    began = asyncio.get_running_loop().time()
    node.main.write_bytes(NEW)
    await node.secrets.reload()
    assert node.states == [(OLD, NEW), (NEW, OLD), (NEW,)]
    assert asyncio.get_running_loop().time() - began >= OVERLAP_SECONDS


@pytest.mark.parametrize("damage", [None, b"", b"short", OLD[:40], NEW[:40], bytes(65)])
@in_virtual_time
async def test_a_damaged_file_neither_replaces_the_secret_nor_blocks_a_revocation(
    node: Node, damage: bytes | None
) -> None:
    node.second.write_bytes(NEW)
    await node.secrets.reload()
    node.main.unlink()
    if damage is not None:
        node.main.write_bytes(damage)
    node.second.unlink()
    for _ in range(2):
        await node.secrets.reload()
        assert node.states == [(OLD, NEW), (OLD,)]
        assert len(node.secrets.problems) == 1

    node.main.write_bytes(OLD)
    await node.secrets.reload()
    assert node.secrets.problems == ()


@in_virtual_time
async def test_a_file_that_is_being_written_is_not_used(node: Node) -> None:
    node.second.write_bytes(NEW[:40])
    asyncio.get_running_loop().call_later(SETTLE_SECONDS / 2, node.second.write_bytes, NEW)
    await node.secrets.reload()
    await node.secrets.reload()
    assert node.states == [(OLD, NEW)]


@pytest.mark.parametrize("later", [{OLD, NEW}, set()], ids=["accepts both", "accepts neither"])
@in_virtual_time
async def test_a_secret_is_not_presented_while_that_would_lose_a_peer(
    node: Node, later: set[bytes]
) -> None:
    node.peer_accepts = {OLD}
    node.main.write_bytes(NEW)
    await node.secrets.reload()
    assert node.secrets.current == OLD
    assert "rejected by n2" in node.secrets.problems[0]

    node.is_peer_down = True
    await node.secrets.reload()
    assert node.secrets.current == OLD

    node.peer_accepts, node.is_peer_down = later, False
    await node.secrets.reload()
    assert (node.secrets.current, node.secrets.problems) == (NEW, ())


@in_virtual_time
async def test_a_stray_line_can_be_removed(node: Node) -> None:
    for contents in (NEW + b"\n" + OLD, NEW):
        node.second.write_bytes(contents)
        await node.secrets.reload()
    assert node.secrets.accepted == {NEW}


def test_a_pipe_is_read_only_once(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.write(writer, OLD)
    os.close(writer)
    (tmp_path / "node.secret").symlink_to(f"/dev/fd/{reader}")
    try:
        assert [node_secret.read(tmp_path) for _ in range(2)] == [OLD, OLD]
    finally:
        os.close(reader)
    (tmp_path / "node.secret").unlink()
    node_secret.write(tmp_path, NEW)
    assert node_secret.read(tmp_path) == NEW, "a file that replaces the pipe revokes its secret"


def test_a_file_that_became_a_pipe_does_not_block_the_node(node: Node, tmp_path: Path) -> None:
    node.main.unlink()
    os.mkfifo(node.main)
    with pytest.raises(ConfigError, match="pipe"):
        node_secret.read(tmp_path)


def test_a_command_reconnects_with_the_latest_usable_secret(node: Node, tmp_path: Path) -> None:
    proof = node_secret.reloading_proof(partial(node_secret.read, tmp_path), b"cluster", "ctl")
    expected = node_secret.proof(NEW, b"cluster", "ctl")
    assert proof is not None and expected is not None
    for contents in (NEW, b""):
        node.main.write_bytes(contents)
        assert proof("n1:7400") == expected("n1:7400")
