"""Tests that the process that starts a shared store's node hands the node's lock over to it.

A real node starts too slowly for a quick test, so the launcher spawns a short program instead. That
program sends its lock descriptor to the test, which then decides when the node lets go of it.
"""

import asyncio
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from shardkv.datadir import shared_files
from shardkv.datadir.shared_files import DirectoryLock
from shardkv.errors import Unavailable
from shardkv.node.shared import launcher

NODE_PROGRAM = f"""\
import os, socket
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
    sender.connect("receiver")
    socket.send_fds(sender, [b"lock"], [{launcher.LOCK_DESCRIPTOR}])
os.write(1, {launcher.report_for(None)!r})
"""


@pytest.fixture
def lock(tmp_path: Path) -> DirectoryLock:
    """The node's lock for a store in `tmp_path`, held by the starter. `start_node` closes it."""
    shared_files.create(tmp_path, os.geteuid(), os.getegid())
    lock = DirectoryLock.of_node(tmp_path)
    assert lock.try_exclusive()
    return lock


@pytest.fixture
def receiver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Make the launcher run `NODE_PROGRAM`, and yield the socket to which it sends the lock."""
    monkeypatch.setattr(launcher, "_BOOTSTRAP", NODE_PROGRAM)
    monkeypatch.chdir(tmp_path)  # An absolute path may be too long for a Unix socket.
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.bind("receiver")
        receiver.settimeout(30)
        yield receiver


@contextmanager
def running_node(receiver: socket.socket) -> Iterator[None]:
    """Keep the node's lock descriptor open, and then close it as the node's exit would."""
    _, (descriptor,), _, _ = socket.recv_fds(receiver, bufsize=16, maxfds=1)
    try:
        yield
    finally:
        os.close(descriptor)


def is_locked(store: Path) -> bool:
    with closing(DirectoryLock.of_node(store)) as probe:
        return probe.is_exclusive_elsewhere()


def test_the_lock_is_held_until_the_node_exits(
    tmp_path: Path, lock: DirectoryLock, receiver: socket.socket
) -> None:
    assert asyncio.run(launcher.start_node(tmp_path, None, lock))

    with running_node(receiver):
        assert is_locked(tmp_path), "another client could start a second node"
    assert not is_locked(tmp_path), "no client could replace the node"


def test_the_node_keeps_the_lock_if_its_starter_times_out(
    tmp_path: Path, lock: DirectoryLock, receiver: socket.socket
) -> None:
    async def start_without_waiting() -> None:
        async with asyncio.timeout(0):
            await launcher.start_node(tmp_path, None, lock)

    with pytest.raises(TimeoutError):
        asyncio.run(start_without_waiting())

    with running_node(receiver):
        assert is_locked(tmp_path), "another client could start a second node"
    assert not is_locked(tmp_path), "no client could replace the node"


def test_the_lock_is_released_if_the_node_cannot_be_spawned(
    tmp_path: Path, lock: DirectoryLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing" / "python"))

    with pytest.raises(Unavailable, match="cannot start the store's node"):
        asyncio.run(launcher.start_node(tmp_path, None, lock))

    assert not is_locked(tmp_path)
