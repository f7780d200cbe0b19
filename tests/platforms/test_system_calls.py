"""Tests the branches of `labrpc/system/` for macOS and Windows."""

import errno
import os
import resource
import select
import socket
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from labrpc import clock
from labrpc.system import durability, processes, resources
from labrpc.system.sockets import READABLE, WRITABLE, SelectPoll, set_keepalive
from tests.support.processes import wait_for


@pytest.fixture
def macos_syncs(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Record the calls that macOS would get. `F_FULLFSYNC` fails if `error` is set."""
    syncs = SimpleNamespace(calls=[], error=0)

    def control(descriptor: int, command: str) -> None:
        syncs.calls.append(command)
        if syncs.error:
            raise OSError(syncs.error, os.strerror(syncs.error))

    fcntl = SimpleNamespace(fcntl=control, F_FULLFSYNC="F_FULLFSYNC")
    monkeypatch.setattr(durability, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(durability, "fcntl", fcntl, raising=False)
    monkeypatch.setattr(os, "fsync", lambda _: syncs.calls.append("fsync"))
    return syncs


def test_every_sync_on_macos_flushes_the_drive(macos_syncs, tmp_path: Path) -> None:
    durability.sync_file(0)
    durability.sync_data(0)
    durability.sync_directory(tmp_path)

    assert macos_syncs.calls == ["F_FULLFSYNC"] * 3


@pytest.mark.parametrize("error", [errno.ENOTSUP, errno.EINVAL, errno.ENOTTY])
def test_a_file_system_without_a_full_sync_gets_fsync(macos_syncs, error: int) -> None:
    macos_syncs.error = error

    durability.sync_file(0)

    assert macos_syncs.calls == ["F_FULLFSYNC", "fsync"]


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_a_failed_full_sync_is_not_hidden_by_the_fallback(macos_syncs, error: int) -> None:
    macos_syncs.error = error

    with pytest.raises(OSError, match=os.strerror(error)):
        durability.sync_file(0)


@pytest.mark.parametrize(
    ("soft", "hard", "allowed", "expected"),
    [
        (1024, 524288, 524288, 524288),
        (256, resource.RLIM_INFINITY, 245760, 65536),
        (256, resource.RLIM_INFINITY, 61440, 24576),
        (256, 2**20, 10240, 10240),
        (30000, resource.RLIM_INFINITY, 61440, 30000),
        (256, 512, 512, 512),
        (256, 4096, 0, 256),
    ],
)
def test_the_file_limit_rises_as_far_as_allowed_and_never_falls(
    soft: int, hard: int, allowed: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = [soft, hard]

    def set_limit(_: int, wanted: tuple[int, int]) -> None:
        if not 0 <= wanted[0] <= allowed:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", set_limit)

    assert resources.raise_open_file_limit() == expected
    assert limits == [expected, hard]


def test_ps_lists_running_children_but_neither_zombies_nor_itself() -> None:
    """`shardkv lock` waits until this list is empty."""

    def children() -> set[int]:
        return {pid for pid, parent, _ in processes._processes_from_ps() if parent == os.getpid()}

    before = children()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert children() - before == {child.pid}
        child.stdin.close()
        wait_for(lambda: children() <= before, "the child to become a zombie")


def test_the_substitute_for_poll_reports_what_poll_does() -> None:
    ours, theirs = socket.socketpair()
    substitute, real = SelectPoll(select.select), select.poll()
    with ours, theirs:
        for data in (b"", b"data"):
            theirs.sendall(data)
            for events in (READABLE, WRITABLE, READABLE | WRITABLE):
                substitute.register(ours.fileno(), events)
                real.register(ours.fileno(), events)
                assert substitute.poll(0) == real.poll(0)
        substitute.unregister(ours.fileno())
        assert substitute.poll(0) == []


@pytest.mark.parametrize("error", [errno.ENOPROTOOPT, errno.EINVAL])
def test_a_rejected_keepalive_option_does_not_fail_the_connection(error: int) -> None:
    class Limited(socket.socket):
        def setsockopt(self, level: int, option: int, value: int) -> None:
            if (level, option) == (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL):
                raise OSError(error, os.strerror(error))
            super().setsockopt(level, option, value)

    with Limited() as connection:
        set_keepalive(connection, 1, probes=2)

        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 2


def test_our_clock_is_that_of_other_event_loops() -> None:
    rounding = 1e-6

    assert time.monotonic() - rounding <= clock.monotonic() <= time.monotonic() + rounding
