"""Tests that the starter of a shared store's node hands over the node's lock and reads its report.

A real node starts too slowly for an ordinary test, so the launcher spawns a short program instead.
That program sends its lock descriptor to the test, which then decides when the node lets go of it.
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
from shardkv.embedded.shared import client, launcher
from shardkv.errors import DataUnusable, InvalidArgument, StoreInUse, Unavailable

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
    not_a_program = tmp_path / "python"
    not_a_program.touch(mode=0o755)
    monkeypatch.setattr(sys, "executable", str(not_a_program))

    with pytest.raises(Unavailable, match="cannot start the store's node"):
        asyncio.run(launcher.start_node(tmp_path, None, lock))

    assert not is_locked(tmp_path)


@pytest.mark.parametrize(
    ("failure", "kind", "message"),
    [
        (StoreInUse("db", "busy"), StoreInUse, "^db is in use: busy$"),
        (DataUnusable("damaged"), DataUnusable, "^damaged$"),
        (InvalidArgument("shards"), InvalidArgument, "^shards$"),
        (OSError("full"), Unavailable, "failed to start: OSError: full$"),
        (b"Traceback: crash\n", Unavailable, "failed to start:\nTraceback: crash$"),
    ],
    ids=["in-use", "unusable", "argument", "other", "crash"],
)
def test_the_starter_raises_the_error_of_the_node(
    tmp_path: Path,
    lock: DirectoryLock,
    monkeypatch: pytest.MonkeyPatch,
    failure: Exception | bytes,
    kind: type[Exception],
    message: str,
) -> None:
    output = failure if isinstance(failure, bytes) else launcher.report_for(failure)
    monkeypatch.setattr(launcher, "_BOOTSTRAP", f"import os; os.write(2, {output!r})")

    with pytest.raises(kind, match=message) as raised:
        asyncio.run(launcher.start_node(tmp_path, None, lock))

    assert type(raised.value) is kind


def test_the_node_inherits_only_the_variables_that_python_needs(
    tmp_path: Path, lock: DirectoryLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = "import os; print(os.getenv('LANG'), os.getenv('SECRET'))"
    monkeypatch.setattr(launcher, "_BOOTSTRAP", program)
    monkeypatch.setenv("LANG", "C")
    monkeypatch.setenv("SECRET", "password")

    with pytest.raises(Unavailable, match=r"\nC None$"):
        asyncio.run(launcher.start_node(tmp_path, None, lock))


def test_a_client_gives_up_on_a_node_that_keeps_dying_silently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts = tmp_path / "starts"
    monkeypatch.setattr(launcher, "_BOOTSTRAP", f"open({str(starts)!r}, 'a').write('x')")
    monkeypatch.setattr(client, "SILENT_EXITS_MAX", 2)
    monkeypatch.setattr(client, "START_SECONDS", 30)

    with pytest.raises(Unavailable, match="was killed 2 times"):
        asyncio.run(client.SharedStore.to_open(tmp_path / "store", None).attach("client"))

    assert starts.read_text() == "xx"


def test_warnings_before_a_report_of_success_are_ignored(
    tmp_path: Path, lock: DirectoryLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = b"a warning" + launcher.report_for(None)
    monkeypatch.setattr(launcher, "_BOOTSTRAP", f"import os; os.write(2, {output!r})")

    assert asyncio.run(launcher.start_node(tmp_path, None, lock))
