"""Tests for Ctrl-C in CLI commands and for a node's requirements on its environment."""

import json
import os
import resource
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from shardkv.cli.failures import Exit
from shardkv.datadir import node_directory
from tests.support.platforms import needs_linux
from tests.support.processes import PROGRAM, Cluster, environment
from tests.support.timeouts import Stopwatch

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (["put", "k", "v"], "interrupted; the outcome is unknown"),
        (["append", "k", "v"], "interrupted; the outcome is unknown"),
        (["get", "k"], "interrupted"),
        (["status"], "interrupted"),
    ],
    ids=lambda value: value[0] if isinstance(value, list) else "",
)
def test_ctrl_c_ends_a_command_at_once(command: list[str], said: str) -> None:
    with socket.socket() as silent:  # it listens, but never responds
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        silent.settimeout(20)
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with subprocess.Popen(
            [*PROGRAM, *command, "--endpoints", address, "--timeout", "20"],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            env=environment(), text=True,
        ) as process:  # fmt: skip
            connection, _ = silent.accept()  # the command has connected and is waiting
            watch = Stopwatch()
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=10)
            connection.close()

    assert (process.returncode, out) == (Exit.UNKNOWN, "")
    assert err.startswith(f"shardkv {command[0]}: {said}")
    assert err.count("\n") == 1
    assert watch.seconds() < 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may make process namespaces")
@needs_linux("/proc")
def test_sigterm_ends_a_command_that_is_a_container_s_first_process() -> None:
    """PID 1 gets no signal without a handler, so it would run until its container is killed."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen()
        silent.settimeout(20)
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with subprocess.Popen(
            ["unshare", "--pid", "--fork", "--kill-child", *PROGRAM,
             "ctl", "wait", "--endpoints", address, "--timeout", "60"],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            env=environment(), text=True,
        ) as outside:  # fmt: skip
            connection, _ = silent.accept()
            (first,) = Path(f"/proc/{outside.pid}/task/{outside.pid}/children").read_text().split()
            try:
                os.kill(int(first), signal.SIGTERM)
                outside.communicate(timeout=10)
            finally:
                outside.kill()
                connection.close()

    assert outside.returncode == 128 + signal.SIGTERM


def _node(tmp_path: Path, files: int) -> "subprocess.CompletedProcess[str]":
    node_directory.create(tmp_path / "n1", cluster=b"c" * 16, settings={"node": "n1"})
    return subprocess.run(
        [*PROGRAM, "node", "--data", str(tmp_path / "n1")],
        capture_output=True, text=True, timeout=30, env=environment(),
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (files, files)),
    )  # fmt: skip


def test_low_open_file_limit_is_reported_with_the_minimum(tmp_path: Path) -> None:
    refused = _node(tmp_path, files=64)

    assert refused.returncode == Exit.USAGE
    assert "open file limit is 64, but a node needs at least 1024" in refused.stderr


def test_ctrl_c_ends_status_watch_with_exit_0(cluster: Cluster) -> None:
    """The exit status is 0 regardless of the cluster state that was last shown."""
    with subprocess.Popen(
        [*PROGRAM, "status", "--watch", "--json", "--endpoints", ",".join(cluster.endpoints)],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        env=environment(), text=True,
    ) as watching:  # fmt: skip
        assert watching.stdout is not None
        pictures = [json.loads(watching.stdout.readline()) for _ in range(2)]
        watching.send_signal(signal.SIGINT)
        _, err = watching.communicate(timeout=10)

    assert (watching.returncode, err) == (Exit.DONE, "")
    assert [picture["nodes"][0]["node"] for picture in pictures] == ["n1", "n1"]
