"""Tests of the CPU quota, the delay proxy and the open loop."""

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench import cpu_quota as quotas
from bench.cpu_quota import QuotaUnavailable, cpu_quota
from bench.delay_proxy import NODE_HOST, PROXY_HOST, delay_proxy
from bench.generators import blocking_worker
from bench.measuring import cpu_seconds

ECHO_SERVER = f"""
import socket
server = socket.create_server(({NODE_HOST!r}, 0))
print(server.getsockname()[1], flush=True)
connection, _ = server.accept()
while (data := connection.recv(100)) != b"quit":
    connection.sendall(data)
"""


@contextlib.contextmanager
def python(source: str) -> Iterator["subprocess.Popen[bytes]"]:
    with subprocess.Popen([sys.executable, "-c", source], stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def removed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[Path]:
    """Put a directory in place of the cgroup file system, and record the cgroups removed."""
    paths: list[Path] = []
    monkeypatch.setattr(quotas, "CGROUPS", tmp_path)
    monkeypatch.setattr(quotas, "MEMBERSHIP", tmp_path / "membership")
    monkeypatch.setattr(Path, "rmdir", lambda path: paths.append(path))
    return paths


def contents(group: Path) -> dict[str, str]:
    return {file.name: file.read_text() for file in group.iterdir()}


def test_v1_cgroups_are_removed_after_an_error(tmp_path: Path, removed: list[Path]) -> None:
    (tmp_path / "membership").write_text("3:cpuset:/\n2:cpu,cpuacct:/job\n0::/\n")
    (tmp_path / "cpu/job").mkdir(parents=True)

    with pytest.raises(KeyboardInterrupt), cpu_quota(0.25, 2) as quota:
        quota.limit(11)
        quota.limit(12)
        raise KeyboardInterrupt

    limit = {"cpu.cfs_period_us": "20000", "cpu.cfs_quota_us": "5000"}
    assert set(removed) == set((tmp_path / "cpu/job").iterdir())
    assert [contents(group) for group in removed] == [
        {**limit, "cgroup.procs": "11"}, {**limit, "cgroup.procs": "12"},
    ]  # fmt: skip


def test_v2_uses_the_nearest_ancestor_that_delegates_cpu(
    tmp_path: Path, removed: list[Path]
) -> None:
    (tmp_path / "membership").write_text("0::/user/shell\n")
    (tmp_path / "user/shell").mkdir(parents=True)
    for directory, controllers in {"": "cpu", "user": "cpu io", "user/shell": "cpuset"}.items():
        (tmp_path / directory / "cgroup.subtree_control").write_text(controllers)

    with cpu_quota(0.25, 1) as quota:
        quota.limit(11)

    (group,) = removed
    assert group.parent == tmp_path / "user"
    assert contents(group) == {"cpu.max": "5000 20000", "cgroup.procs": "11"}


@pytest.mark.usefixtures("removed")
@pytest.mark.parametrize(
    ("membership", "reason"), [("0::/", "is not enabled"), ("1:cpu:/", "needs writable cgroups")]
)
def test_unusable_cgroups_are_explained(tmp_path: Path, membership: str, reason: str) -> None:
    (tmp_path / "membership").write_text(membership)

    with pytest.raises(QuotaUnavailable, match=reason), cpu_quota(0.25, 1):
        pytest.fail("the block must not run")


@pytest.mark.release
@pytest.mark.retryable
def test_the_kernel_enforces_the_quota() -> None:
    try:
        with cpu_quota(0.1, 1) as quota, python("while True: pass") as process:
            quota.limit(process.pid)
            before, began = cpu_seconds(process.pid), time.monotonic()
            time.sleep(1)
            cores = (cpu_seconds(process.pid) - before) / (time.monotonic() - began)
    except QuotaUnavailable as error:
        pytest.skip(str(error))

    assert 0 < cores < 0.15
    assert list(quotas.CGROUPS.glob(f"*/**/shardkv-bench-{os.getpid()}-*")) == []


@pytest.mark.slow
@pytest.mark.retryable
def test_the_proxy_delays_both_directions() -> None:
    with python(ECHO_SERVER) as server:
        port = int(server.stdout.readline())
        with delay_proxy([port], 0.05), connect_when_listening(port) as connection:
            began = time.monotonic()
            connection.sendall(b"ping")
            assert connection.recv(100) == b"ping"
            assert time.monotonic() - began >= 0.1

            connection.sendall(b"quit")
            assert connection.recv(100) == b""


def connect_when_listening(port: int) -> socket.socket:
    for _ in range(500):
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection((PROXY_HOST, port), timeout=10)
        time.sleep(0.02)
    pytest.fail("the proxy did not listen")


class VirtualTime:
    """Stands in for the `time` module."""

    now = 0.0

    def time(self) -> float:
        return self.now

    perf_counter = process_time = time

    def sleep(self, seconds: float) -> None:
        self.now += seconds


def test_an_open_loop_charges_a_stall_to_the_calls_behind_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock, durations = VirtualTime(), iter([0.25, 2.5, 0.25, 0.25, 0.25])
    monkeypatch.setattr(blocking_worker, "time", clock)

    result = blocking_worker.measure_paced(
        lambda: clock.sleep(next(durations)), start=8.0, seconds=5, interval=1.0
    )

    assert result["took_us"] == [250_000, 2_500_000, 1_750_000, 1_000_000, 250_000]
    assert result["seconds"] == 4.25
